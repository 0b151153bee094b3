"""The counter's own requests and invariant: make faults SERVICE='python counter.py' APP=counter_faults."""

import threading
import zlib
from collections import Counter
from contextlib import suppress

import aiohttp
from store import create_server

from harness.faults.service.workload import ServiceWorkload

SHARDS = 12
KEYS = [f"key-{number}" for number in range(24)]


class Additions(ServiceWorkload):
    """Each acknowledged addition has a count of its own, and none is lost."""

    def __init__(self) -> None:
        self.counts: dict[str, set[int]] = {key: set() for key in KEYS}
        self.fences = Counter[int]()
        self.attempts = Counter[str]()

    async def setup(self) -> None:
        """Start the store, at the address that the suite gives to all services."""
        threading.Thread(target=create_server("counts.db").serve_forever, daemon=True).start()

    async def step(self, number: int) -> None:
        """Add one to a counter."""
        await self.add(self.random.choice(KEYS))

    async def check(self) -> None:
        """Add to each counter once more. `add` asserts the invariant."""
        assert any(self.counts.values()), "no addition was acknowledged during the faults"
        for key in KEYS:
            while not await self.add(key):
                pass

    async def add(self, key: str) -> bool:
        """Try one addition, check its reply against all earlier ones, and return whether it was acknowledged."""
        shard = zlib.crc32(key.encode()) % SHARDS
        owner = await self.find_owner(shard)
        known_fence, known_count = self.fences[shard], max(self.counts[key], default=0)
        self.attempts[key] += 1
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self.http.post(f"http://{owner}/add/{key}", raise_for_status=True) as response:
                reply = await response.json(content_type=None)
            fence, count = int(reply["fence"]), reply["count"]
            assert fence >= known_fence, f"a former owner of shard {shard} has acknowledged a write"
            assert count > known_count, f"{key} has lost an addition"
            assert count not in self.counts[key], f"two additions to {key} have the same count"
            assert count <= self.attempts[key], f"{key} has counted an addition twice"
            self.fences[shard] = max(fence, self.fences[shard])
            self.counts[key].add(count)
            return True
        return False
