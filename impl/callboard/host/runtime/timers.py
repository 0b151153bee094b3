"""Timers of actors: kept in memory, fired as turns of their own, gone with the activation."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from attrs import define, field

from callboard.host.common.errors import ActorFailedError, CallError, NotOwnerError
from callboard.host.common.logs import get_logger
from callboard.host.common.validation import find_number_problem
from callboard.host.runtime.activation import Activation

log = get_logger(__name__)

AGAIN_MS = 200
"""A timer without a period waits so long for its next attempt, if its turn could not begin."""


@define(eq=False)
class Timers:
    """Starts timers. `run_internal_turn`: see `TurnExecutor`. `per_actor_max`: the most timers of one actor.

    A periodic timer starts anew when its turn is over, so that its turns never pile up. If no turn may begin when the
    timer fires (the lease is nearly over), that turn is left out; a timer without a period tries again after AGAIN_MS.
    """

    run_internal_turn: Callable[[Activation, str, Callable[[], Awaitable[None]]], Awaitable[None]]
    per_actor_max: int
    _firing: set[asyncio.Task[None]] = field(init=False, factory=set)

    def start(
        self, activation: Activation, name: str, callback: Callable[[], Any], due_ms: int, period_ms: int | None
    ) -> None:
        problem = find_number_problem("due_ms", due_ms, 0) or (
            period_ms is not None and find_number_problem("period_ms", period_ms, 1)
        )
        if problem:
            raise ValueError(f"timer {name!r} of {activation.key}: {problem}")
        if not callable(callback):
            raise TypeError(f"timer {name!r} of {activation.key}: {callback!r:.80} is no function")
        present = activation.timers.pop(name, None)
        if present is not None:
            present.cancel()
        if activation.closing is not None:
            return
        if len(activation.timers) >= self.per_actor_max:
            raise ValueError(f"{activation.key} has {len(activation.timers)} timers, the most allowed")

        def due() -> None:
            task = asyncio.ensure_future(self._fire(activation, name, timer, callback, period_ms))
            self._firing.add(task)
            task.add_done_callback(self._firing.discard)

        timer = activation.timers[name] = asyncio.get_running_loop().call_later(due_ms / 1000, due)

    async def _fire(
        self,
        activation: Activation,
        name: str,
        timer: asyncio.TimerHandle,
        callback: Callable[[], Any],
        period_ms: int | None,
    ) -> None:
        """Run the timer's turn. Then start the timer anew if it has a period, or if the turn could not begin."""
        timers, task, again_ms = activation.timers, asyncio.current_task(), period_ms
        assert task is not None, "`start` has made the task"
        if timers.get(name) is not timer:
            return
        timers[name] = task  # whoever cancels the task takes the turn out of the mailbox

        async def body() -> None:
            if timers.get(name) is not task:
                return
            timers[name] = timer  # from now on the turn goes on, even if the actor cancels the timer
            result = callback()
            if inspect.isawaitable(result) and not isinstance(result, asyncio.Task):  # tasks outlive the turn
                await result

        try:
            await self.run_internal_turn(activation, f"timer {name!r}", body)
        except NotOwnerError:
            again_ms = period_ms or AGAIN_MS
        except ActorFailedError:
            pass  # the runtime has logged what the actor raised
        except CallError as error:
            log.warning("a timer failed", actor=str(activation.key), timer=name, error=str(error))
        if timers.get(name) is timer or timers.get(name) is task:  # neither cancelled nor started anew meanwhile
            del timers[name]
            if again_ms is not None:
                self.start(activation, name, callback, again_ms, period_ms)

    async def close(self) -> None:
        """Cancel the turns that timers have begun."""
        for task in self._firing:
            task.cancel()
        await asyncio.gather(*self._firing, return_exceptions=True)
