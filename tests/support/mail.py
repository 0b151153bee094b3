"""An actor with context variables, a reminder, and turns that hang."""

import asyncio
from contextvars import ContextVar

from callboard.host import Actor, method

tenant, language = ContextVar("tenant", default="none"), ContextVar("language", default="none")


class Mail(Actor):
    def __init__(self) -> None:
        language.set("de")
        self.woken: list[float] = []

    async def on_activate(self) -> None:
        tenant.set(self.context.actor_id)
        if self.context.actor_id == "hangs":
            await asyncio.Event().wait()

    @method
    async def whose(self) -> str:
        found = f"{tenant.get()} {language.get()}"
        tenant.set("of this turn")
        return found

    @method
    async def fetch(self, *, gives_up: bool = False) -> None:
        task = asyncio.current_task()
        if gives_up and task is not None:  # as a library's timeout would
            asyncio.get_running_loop().call_later(1, task.cancel)
        await asyncio.sleep(3600)

    @method
    async def retire(self) -> None:
        await self.context.remind("now", due_ms=100)
        self.context.deactivate()
        await asyncio.sleep(0.2)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.woken.append(asyncio.get_running_loop().time())

    @method
    async def was_woken(self) -> bool:
        return bool(self.woken)
