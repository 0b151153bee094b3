"""Errors of hosts, of state stores, and of calls to actors (`DefiniteOrUnknown`).

After a definite failure the method surely did not run: the call may be made again. The client does so by itself only if
no host served the actor, until the call's deadline. After any other failure the method may have run, may still run, or
ran and failed.

| what happened | error | definite |
|---|---|---|
| the arguments do not fit, or the host's release of the class lacks the method | BadCallError | yes |
| the actor or its host is overloaded | BusyError | yes |
| a chain of calls came back to an actor that is not reentrant | ReentrancyError | yes |
| no host began the method before the deadline, or none has the actor's class | NotServedError | yes |
| `on_activate` or the actor's `__init__` raised, or its state could not be loaded | ActivationFailedError | yes |
| the method raised, or the actor's state could not be saved | ActorFailedError | no |
| the method returned what does not fit its annotation, or is too large | ActorFailedError, of type ResultError | no |
| the method had begun when the deadline, the connection or its host's right ended | OutcomeUnknownError | no |
"""

from __future__ import annotations

from callboard.core.state.table_view import HostEntry
from callboard.host.common.remote_errors import SerializedException, sanitize_text
from callboard.util.log_throttle import NotYetError


class CallError(Exception):
    """A call did not return a result. `definite`: the method surely did not run."""

    definite = False

    def __init__(self, text: str) -> None:
        super().__init__(sanitize_text(text))


class NotServedError(CallError):
    """No host could begin the method within the deadline. The message says why."""

    definite = True


class NotOwnerError(CallError):
    """The called host does not serve the actor. `version`: of that host's table, which may be older or newer than the
    caller's. `owner`: the actor's owner by that table, if the host named one. `at_turn`: `owner` is instead the host
    where the actor, which has moved, finishes a turn, and this call may run within or beside that turn."""

    definite = True

    def __init__(self, text: str, version: int = 0, owner: HostEntry | None = None, *, at_turn: bool = False) -> None:
        super().__init__(text)
        self.at_turn = at_turn
        self.version = version
        self.owner = owner


class BusyError(CallError):
    """The actor or its host is overloaded, and the method did not run. The client does not retry: back off."""

    definite = True


class BadCallError(CallError):
    """The arguments do not fit or are too large, the host lacks the method, or it refuses this caller."""

    definite = True


class ReentrancyError(CallError):
    """A chain of calls came back to an actor that is not reentrant, or went too deep: waiting would last for ever."""

    definite = True


class OutcomeUnknownError(CallError):
    """The method may have run: the connection or the time ran out, or its host lost the right to answer."""


class GrantLostError(OutcomeUnknownError):
    """A turn went on after its host had lost the right to the actor, for example because the host was frozen."""


class ActorFailedError(CallError):
    """The method raised, its result does not fit its annotation, or the actor's state could not be saved.

    `__cause__` is an exception of the class that the method raised, if the caller's program has imported that class,
    and None otherwise. `error_type` and `text` are its class and message, `traceback` is that of the turn in the
    actor's host.
    """

    raised = SerializedException()

    def __init__(self, error_type: str, text: str, raised: SerializedException | None = None) -> None:
        super().__init__(f"{error_type}: {text}")
        self.error_type = sanitize_text(error_type)
        self.text = sanitize_text(text)
        if raised is not None:
            self.raised, self.__cause__ = raised, raised.to_exception()
        if self.traceback:
            self.add_note(f"Traceback in the actor's host:\n{self.traceback}")

    def __reduce__(self) -> tuple[object, ...]:
        """Process pools and task queues pickle the exceptions of their tasks."""
        return type(self), (self.error_type, self.text, self.raised)

    @property
    def traceback(self) -> str:
        """Of the turn in the actor's host."""
        return self.raised.traceback


class ActivationFailedError(ActorFailedError):
    """The actor's `on_activate` or `__init__` raised, or its state could not be loaded: the method did not run."""

    definite = True


class ResultError(Exception):
    """A method returned what does not fit its annotation, cannot be encoded, or is too large. Callers see an
    ActorFailedError of this type."""


class HostStoppedError(Exception):
    """The host stopped before the program asked for that. The message says why, for example because another process
    took its name."""


class StoreError(Exception):
    """The state store refused an access, or could not do it."""


class StaleFenceError(StoreError):
    """Another host has used a higher fence for this actor: this one must not act for it any more."""


class StoreTakenError(StaleFenceError):
    """Another placement cluster has taken the store: no host of this one may use it any more."""


class VersionConflictError(StoreError):
    """The stored state has changed since it was read."""


class StoreUnavailableError(StoreError):
    """The store cannot be reached, is full, or is damaged; the message names it and the reason. A write may have been
    done all the same."""


class StoreNotYetError(NotYetError, StoreUnavailableError):
    """The store cannot be opened yet, because its server does not answer. It may be later."""
