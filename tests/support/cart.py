"""A stateful actor for tests."""

from __future__ import annotations

import asyncio

from callboard.host import Actor, method


class Cart(Actor):
    """Counts what is in it."""

    async def on_activate(self) -> None:
        self.count = int(await self.context.load() or b"0")

    @method
    async def add(self, quantity: int = 1) -> int:
        """Add so much, save, and return the sum."""
        await self.context.save(str(self.count + quantity).encode())
        self.count += quantity
        return self.count

    @method
    async def hold(self, duration_ms: int) -> int:
        """Add one in a turn that lasts so long."""
        await asyncio.sleep(duration_ms / 1000)
        return await self.add()
