"""A client that increments alice's counter every second."""

import asyncio
from contextlib import suppress

from app import Counter

from callboard.host import CallError, Router


async def main() -> None:
    """Call until Ctrl-C. The router follows the actor when it moves to another host."""
    async with Router() as router:
        alice = router.client.actor(Counter, "alice")
        while True:
            try:
                count = await alice.add()
            except CallError as error:  # for example, the host was killed during the call
                print("not added:" if error.definite else "possibly added:", error, flush=True)
            else:
                owner = router.client.owner("Counter", "alice")
                print(f"alice has {count}, served by {owner.name if owner else 'a host that left'}", flush=True)
            await asyncio.sleep(1)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main())
