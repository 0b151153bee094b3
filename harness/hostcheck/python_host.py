"""callboard's own host, as the program that "Testing a host" in spec/protocol.md describes."""

import asyncio
import signal
import time
from contextlib import suppress
from datetime import timedelta

from callboard.host import Actor, Host, MemoryStore, method, persistent, run

running: list[str] = []


class Sleeper(Actor):
    """The actor that the conformance suite calls."""

    first_fence = 0

    @method
    async def sleep(self, ms: int, mode: str) -> dict[str, int | list[str]]:
        """Wait for `ms`, and return what the turn saw when it began."""
        actor_id, fence, others = self.context.actor_id, self.context.fence, list(running)
        self.first_fence = self.first_fence or fence
        clock = asyncio.get_running_loop().time
        ends_s = clock() + ms / 1000
        running.append(actor_id)
        try:
            if mode == "blocking":
                time.sleep(ms / 1000)  # noqa: ASYNC251
            while clock() < ends_s:
                with suppress(*[asyncio.CancelledError] if mode == "shielded" else []):
                    await asyncio.sleep(ends_s - clock())
        finally:
            running.remove(actor_id)
        return {"fence": fence, "first_fence": self.first_fence, "running": others}


class Adder(Sleeper):
    """The actor for the cases of idempotent calls, which are optional."""

    total = persistent(int)

    @method(idempotent=timedelta(hours=1))
    async def add(self, amount: int) -> int:
        """Add to the total and return it, but raise ValueError if that would be negative."""
        self.total += amount
        if self.total < 0:
            raise ValueError(self.total)
        return self.total


async def main() -> None:
    """Serve until SIGTERM. `Host` reads the environment itself."""
    # With this signal taken, the host cannot interrupt the blocking turn that must outlast its lease.
    if hasattr(signal, "SIGRTMIN"):
        signal.signal(signal.SIGRTMIN + 9, lambda *_: None)
    async with Host(actors=[Sleeper, Adder], name="python", store=MemoryStore()) as host:
        await host.serve_until_signal()


if __name__ == "__main__":
    run(main())
