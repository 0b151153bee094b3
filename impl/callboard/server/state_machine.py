"""The replicated state as the consensus engine feeds it, with observers for what changed."""

from __future__ import annotations

from collections.abc import Callable

from callboard.core.state.commands import MalformedCommandError, UnknownCommandError, decode_request
from callboard.core.state.feature_levels import UnknownFeatureLevelError
from callboard.core.state.membership import apply
from callboard.core.state.records import CommandResult, ReplicatedState, ResultCode
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.core.state.tracing import TraceSink, trace_applied
from callboard.server.logs import get_logger

StateObserver = Callable[[ReplicatedState, ReplicatedState], None]

log = get_logger(__name__)


class ReplicatedStateMachine:
    """Implements `callboard.consensus.interface.StateMachine` over the pure `apply`.

    A command or snapshot that needs a newer callboard sets `halted` to a one-line reason; nothing is applied
    from then on, and the server stops. Everything else is answered, never raised.
    """

    def __init__(self, trace: TraceSink | None = None) -> None:
        self.trace = trace
        self.state = ReplicatedState()
        self.halted: str | None = None
        self._observers: list[StateObserver] = []
        self._halt_observers: list[Callable[[str], None]] = []

    def observe(self, observer: StateObserver) -> None:
        """Call `observer(before, after)` after each applied command and restored snapshot."""
        self._observers.append(observer)

    def observe_halt(self, observer: Callable[[str], None]) -> None:
        """Call `observer(reason)` once when the state needs a newer callboard."""
        self._halt_observers.append(observer)

    def apply(self, index: int, command: bytes) -> CommandResult:
        if self.halted is not None:
            return CommandResult(ResultCode.UNSUPPORTED, detail=self.halted)
        before = self.state
        try:
            request = decode_request(command)
            self.state, result = apply(before, index, request)
        except MalformedCommandError as error:
            self.state = before.advance_to(index)
            result = CommandResult(ResultCode.INVALID, detail=str(error))
        except (UnknownCommandError, UnknownFeatureLevelError) as error:
            return self._halt(f"log position {index}: {error}")
        else:
            if self.trace is not None:
                trace_applied(self.trace, request, before, self.state, result)
        self._notify(before)
        return result

    def snapshot(self) -> bytes:
        return encode_state(self.state)

    def restore(self, snapshot: bytes) -> None:
        before = self.state
        try:
            self.state = decode_state(snapshot)
        except UnknownFeatureLevelError as error:
            self._halt(f"snapshot: {error}")
            return
        self._notify(before)

    def _halt(self, reason: str) -> CommandResult:
        self.halted = reason
        for observer in self._halt_observers:
            observer(reason)
        return CommandResult(ResultCode.UNSUPPORTED, detail=reason)

    def _notify(self, before: ReplicatedState) -> None:
        for observer in self._observers:
            try:
                observer(before, self.state)
            except Exception:  # an observer's fault must not look like a fault of the log
                log.exception("an observer of the replicated state failed")
