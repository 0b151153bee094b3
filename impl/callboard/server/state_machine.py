"""Applies committed commands to the replicated state and notifies observers."""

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
    """Implements `callboard.consensus.interface.StateMachine` using the core's pure `apply`.

    A command or snapshot that needs a newer release sets `halted`, after which no command is applied and the server
    stops. Other invalid commands produce an error result instead of an exception.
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
        """Apply the command at log position `index` and return its result."""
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
        """Serialize the current state."""
        return encode_state(self.state)

    def restore(self, snapshot: bytes) -> None:
        """Replace the state with a snapshot, or halt if its feature level is unsupported."""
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
            except Exception:  # an observer bug must not be reported as a failed command
                log.exception("an observer of the replicated state failed")
