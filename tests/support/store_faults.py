"""Makes the store operations of a test cluster fail, and provides an actor that saves its state."""

import asyncio
from typing import ClassVar

from callboard.host import Actor, Commit, DeactivationReason, MemoryStore, StoreUnavailableError, method


class StoreFault(MemoryStore):
    """A store that applies one entry of `plan` to each write: "works", "fails", "answer lost" or "hangs"."""

    def __init__(self, *plan: str) -> None:
        super().__init__()
        self.plan = list(plan)

    async def commit(self, commit: Commit) -> int:
        what = self.plan.pop(0) if self.plan and (commit.value or commit.reminders) else "works"
        if what == "fails":
            raise StoreUnavailableError("no connection")
        version = await super().commit(commit)
        if what == "answer lost":
            raise StoreUnavailableError("written, but the answer was lost")
        if what == "hangs":
            await asyncio.get_running_loop().create_future()
        return version


class Cart(Actor):
    """Updates its count before saving, so a failed write leaves memory and store inconsistent."""

    ends: ClassVar[list[str]] = []

    async def on_activate(self) -> None:
        self.count = int(await self.context.load_bytes() or b"0")

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        try:
            await self.context.save_bytes(str(self.count).encode())
            Cart.ends.append(f"{reason.value}: saved {self.count}")
        except Exception as error:  # noqa: BLE001
            Cart.ends.append(f"{reason.value}: {type(error).__name__}")

    async def on_reminder(self, name: str, payload: bytes) -> None: ...

    @method
    async def add(self) -> int:
        self.count += 1
        await self.context.save_bytes(str(self.count).encode())
        return self.count

    @method
    async def add_and_hide_errors(self) -> int:
        try:
            async with asyncio.timeout(0.01):
                return await self.add()
        except StoreUnavailableError, TimeoutError:
            return -1

    @method
    async def add_without_saving(self) -> None:
        self.count += 1
        await self.context.remind("r", due_ms=1_000_000)
