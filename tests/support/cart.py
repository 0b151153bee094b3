"""A stateful actor for tests."""

import asyncio

from callboard.host import Actor, method


class Cart(Actor):
    """A shopping cart that stores its item count."""

    async def on_activate(self) -> None:
        self.count = int(await self.context.load_bytes() or b"0")

    @method
    async def add(self, quantity: int = 1) -> int:
        """Add items, save the count, and return it."""
        await self.context.save_bytes(str(self.count + quantity).encode())
        self.count += quantity
        return self.count

    @method
    async def hold(self, duration_ms: int) -> int:
        """Add one item in a turn that lasts `duration_ms`."""
        await asyncio.sleep(duration_ms / 1000)
        return await self.add()
