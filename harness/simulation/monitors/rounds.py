"""Attaches `RoundChecker` to simulated leaders to check `BarrierOrder` and `SlowHostIsolation`."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any
from unittest.mock import patch

from callboard.core.dapr.barrier import BarrierNamespace
from callboard.core.dapr.events import (
    BarrierSettings,
    BarrierTick,
    CloseSidecar,
    Effect,
    Event,
    MessageReceived,
    OrderWritten,
    RoundFinished,
    SendOrder,
    StreamClosed,
    StreamOpened,
)
from callboard.server.dapr import runner as namespace_runner
from harness.checkers.rounds import RoundChecker
from harness.checkers.violation import PropertyViolation
from harness.simulation.goals import Goal

SILENT = "DEADLINE_EXCEEDED"
"""Status with which a leader closes the stream of a sidecar that does not acknowledge an order."""


class CheckedRounds:
    """Wraps a `BarrierNamespace` and checks its events and effects."""

    def __init__(self, violate: Callable[[str, str], None], saw: Callable[[Goal], None], *options: Any) -> None:
        settings: BarrierSettings = options[0]
        self._protocol = BarrierNamespace(*options)
        self._checker = RoundChecker(settings, lambda situation: saw(Goal(situation)))
        self._violate = violate

    def __getattr__(self, name: str) -> Any:
        return getattr(self._protocol, name)

    def handle(self, event: Event, now_ms: int) -> list[Effect]:
        """See `BarrierNamespace`."""
        try:
            self._note(event)
            effects = self._protocol.handle(event, now_ms)
            for effect in effects:
                self._check(effect, now_ms)
            self._checker.check_progress()
            if isinstance(event, BarrierTick):
                self._checker.on_tick(now_ms, 0)
        except PropertyViolation as violation:
            self._violate(violation.name, violation.text)
            return []
        return effects

    def _note(self, event: Event) -> None:
        match event:
            case StreamOpened(stream_id, report):
                self._checker.on_opened(stream_id, report)
            case MessageReceived(stream_id, report):
                self._checker.on_report(stream_id, report)
            case OrderWritten(stream_id, phase, version):
                self._checker.on_written(stream_id, phase, version)
            case StreamClosed(stream_id):
                self._checker.on_closed(stream_id)
            case _:
                pass

    def _check(self, effect: Effect, now_ms: int) -> None:
        match effect:
            case SendOrder(stream_id, phase, version):
                self._checker.on_send(stream_id, phase, version, now_ms)
            case CloseSidecar(stream_id, status, _):
                if status == SILENT:
                    self._checker.cut(stream_id, now_ms)
                self._checker.on_closed(stream_id)
            case RoundFinished(version):
                self._checker.on_finished(version)
            case _:
                pass


def check_rounds(violate: Callable[[str, str], None], saw: Callable[[Goal], None]) -> AbstractContextManager[object]:
    """Return a context manager that makes all leaders use `CheckedRounds`."""
    return patch.object(namespace_runner, "BarrierNamespace", partial(CheckedRounds, violate, saw))
