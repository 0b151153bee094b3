"""An actor whose `on_activate` stores or starts something, which it must not do for a read-only call."""

import asyncio
from contextlib import suppress
from typing import Any, ClassVar

from callboard.host import Actor, CallError, StoreError, method, persistent
from tests.properties.together.plans import Hook, Plan

LEFTOVER_PAUSE_S = 0.3
"""It outlasts most activations, so an asyncio task usually acts after the read has been answered."""


class BaseBranch(Actor):
    """Its id is the place of its step in the plan."""

    sends_messages = True
    visits = persistent(int)
    plan: ClassVar[Plan]
    worked: ClassVar[set[str]]
    tasks: ClassVar[list[asyncio.Task[None]]]

    async def on_activate(self) -> None:
        hook = self.plan.steps[int(self.context.actor_id)].hook
        if hook.startswith("leftover_"):
            self.tasks.append(asyncio.create_task(self.act_later(hook)))
        else:
            await self.act(hook)

    async def act_later(self, hook: Hook) -> None:
        await asyncio.sleep(LEFTOVER_PAUSE_S)
        with suppress(CallError, StoreError, RuntimeError):  # it is refused, or its activation has ended
            await self.act(hook)

    async def act(self, hook: Hook) -> None:
        context = self.context
        match hook:
            case Hook.CHANGE:
                self.visits += 1
            case Hook.SAVE:
                self.visits += 1
                await context.save_state()
            case Hook.MESSAGE:
                await context.send(type(self), context.actor_id).visit()
            case Hook.REMINDER | Hook.LEFTOVER_REMINDER:
                await context.remind("visit", due_ms=0)
            case Hook.TIMER | Hook.LEFTOVER_TIMER:
                context.start_timer("visit", self.visit, due_ms=0)
            case Hook.TASK | Hook.LEFTOVER_TASK:
                context.start_task(self.work())
            case Hook.LEFTOVER_CALL:
                await context.actor(type(self), context.actor_id, idempotency_key=None).visit()

    async def on_reminder(self, _name: str, _payload: bytes) -> None:
        await self.visit()

    async def work(self) -> None:
        self.worked.add(self.context.actor_id)

    @method
    async def visit(self) -> None:
        self.visits += 1
        await self.work()

    @method(read_only=True)
    async def read(self) -> int:
        return self.visits


def build_branch(plan: Plan, worked: set[str], tasks: list[asyncio.Task[None]]) -> Any:
    """Return the class for one plan. A branch adds its id to `worked` when a visit runs, or the work of its hook."""

    class Branch(BaseBranch):
        pass

    Branch.plan, Branch.worked, Branch.tasks = plan, worked, tasks
    return Branch
