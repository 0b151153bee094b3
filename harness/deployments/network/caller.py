"""Increments counters, and prints each outcome as a JSON line: [Unix time, actor, count or error].

SIGUSR1 pauses or resumes the calls. The Kubernetes test runs this file in a pod, so it imports only callboard.
"""

import asyncio
import json
import signal
import time

from callboard.host import Actor, CallError, Router, method, run

ACTORS = 12
INTERVAL_S = 0.5
TIMEOUT_MS = 2000
DURATION_MAX_S = 3600
DEFINITE = "definite "
"""Begins the error of a call that did not run."""


class Counter(Actor):
    """The interface that the tutorial's counter and the manifests' have in common."""

    @method
    async def add(self) -> int:
        """Increment the count and return it."""
        raise NotImplementedError


async def main() -> None:
    """Call every actor in a loop."""
    running = asyncio.Event()
    running.set()
    asyncio.get_running_loop().add_signal_handler(
        signal.SIGUSR1, lambda: running.clear() if running.is_set() else running.set()
    )

    async def call(actor: int) -> None:
        for _ in range(round(DURATION_MAX_S / INTERVAL_S)):
            await running.wait()
            outcome: int | str
            try:
                outcome = await router.client.actor(Counter, str(actor), timeout_ms=TIMEOUT_MS).add()
            except CallError as error:
                outcome = f"{DEFINITE if error.definite else ''}{type(error).__name__}: {error}"
            print(json.dumps([time.time(), actor, outcome]), flush=True)
            await asyncio.sleep(INTERVAL_S)

    async with Router() as router:
        await asyncio.gather(*map(call, range(ACTORS)))


if __name__ == "__main__":
    run(main())
