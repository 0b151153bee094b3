"""An `owned` function that records when it runs."""

import asyncio

from callboard.host import OwnedKey

KEYS = [f"key-{number}" for number in range(12)]


def now_s() -> float:
    return asyncio.get_running_loop().time()


class Work:
    """A function that runs until it is cancelled, and records its starts and ends."""

    def __init__(self, cleanup_s: float = 0) -> None:
        self.cleanup_s = cleanup_s
        self.keys: list[OwnedKey] = []
        self.starts: list[float] = []
        self.ends: list[float] = []

    async def run(self, key: OwnedKey) -> None:
        self.keys.append(key)
        self.starts.append(now_s())
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await asyncio.sleep(self.cleanup_s)
            self.ends.append(now_s())
            raise

    def holds(self, names: list[str]) -> bool:
        return sorted(key.name for key in self.keys if key.held) == sorted(names)
