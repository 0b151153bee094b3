"""Queued turns of one actor that share a commit (`Actor.batch_turns`, `spec.model.turns`).

Batched methods cannot suspend, so they run back to back in the task of one enclosing turn, which then commits. Moves,
deactivations and lease expiry wait for that turn or cancel it like any other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from copy import copy
from typing import Any

from callboard.host.actor.turn import Turn, enter_turn
from callboard.host.runtime.activation import Activation, Body
from callboard.host.runtime.admission import Admission
from callboard.system import Clock
from callboard.util.futures import fail, resolve

TURNS_MAX = 100
DURATION_MS = 10
"""A batch blocks the event loop, so it begins no further turn after this time."""


class TurnBatch:
    """Runs the turns at the head of a mailbox, and holds their replies.

    Args:
        run_turn: Runs a turn that begins at the given time, and raises the error for its caller.
    """

    def __init__(
        self,
        activation: Activation,
        admission: Admission,
        clock: Clock,
        run_turn: Callable[[Activation, Turn, Body, int], Coroutine[Any, Any, None]],
    ) -> None:
        self._activation = activation
        self._admission = admission
        self._clock = clock
        self._run_turn = run_turn
        self.held: dict[Turn, Exception | None] = {}
        """The turns that ran, with their errors. An error can reveal uncommitted state, just as a result can."""

    def run_turns(self) -> None:
        """Run turns in order of arrival, up to the first that cannot be batched."""
        activation, now_ms = self._activation, self._clock.now_ms()
        until_ms = now_ms + DURATION_MS
        for _ in range(TURNS_MAX):
            if now_ms >= until_ms or not activation.can_batch(1) or not self._admission.may_begin(activation):
                return
            turn = next(iter(activation.waiting))
            activation.variables.copy().run(self._run, turn, activation.dequeue(turn), now_ms)
            now_ms = self._clock.now_ms()

    def _run(self, turn: Turn, body: Body, now_ms: int) -> None:
        enter_turn(turn)
        turn.task, turn.since_ms, turn.over = asyncio.current_task(self._activation.loop), now_ms, turn.reply.done()
        try:
            self._run_turn(self._activation, turn, body, now_ms).send(None)
        except StopIteration:
            self.held[turn] = None
        except Exception as error:  # noqa: BLE001  # for the caller, without the turn's frames and objects
            if turn.began:
                self.held[turn] = error.with_traceback(None)
            else:
                fail(turn.reply, error.with_traceback(None))
        else:
            raise AssertionError(f"{turn.name} suspended in a batch")
        finally:
            turn.task = None  # a caller that gives up must not cancel the commit of the others

    def reply(self, commit_error: Exception | None) -> None:
        """Reply to every held call. `commit_error` replaces all outcomes, and must not be a definite error."""
        for turn, error in self.held.items():
            if commit_error is not None:
                fail(turn.reply, copy(commit_error))
            elif error is not None:
                fail(turn.reply, error)
            else:
                resolve(turn.reply, turn.result)
            turn.end()
        self.held.clear()
