"""Identifies the request for which code runs, so that the host can recognize the repeats of one that has blocked."""

from typing import Protocol, runtime_checkable

from attrs import evolve, frozen

from callboard.host.actor.digests import compute_digest
from callboard.host.actor.methods import Method
from callboard.host.common.invocation import Invocation
from callboard.host.execution.turn import Turn
from callboard.host.stores.base import ActorKey


@runtime_checkable
class _Call(Protocol):
    """The `Caller` of a turn that runs a method."""

    call: Invocation
    called: Method


@frozen
class Request:
    """An actor's method with certain arguments, or one of its hooks, timers or reminders.

    Attributes:
        what: Its name, like `Turn.what`.
        called: The method, if it is one.
        arguments: The encoded arguments of the method.
    """

    key: ActorKey
    what: str
    called: Method | None = None
    arguments: bytes = b""

    @classmethod
    def for_body(cls, turn: Turn) -> Request:
        """Return the request that a turn runs once its actor is active."""
        caller: object = turn.caller
        if isinstance(caller, _Call):
            return cls(turn.key, turn.what, caller.called, caller.call.arguments)
        return cls(turn.key, turn.what)

    @classmethod
    def for_running_code(cls, turn: Turn) -> Request:
        """Return the request that a turn is running now, which is `on_activate` until its method begins."""
        return cls.for_body(turn) if turn.began or turn.method == "on_deactivate" else cls(turn.key, "on_activate")

    @property
    def schedule_kind(self) -> str | None:
        """Either "timer" or "reminder", if the request is one."""
        kind, space, _ = self.what.partition(" ")
        return kind if space and self.called is None else None

    def for_validation(self) -> Request:
        """Return the validation of this request's arguments, as a request of its own."""
        return evolve(self, what=f"{self.what} (validation)")

    def compute_digest(self) -> bytes:
        """Identify the arguments, apart from an idempotency key or a message id."""
        try:
            return b"" if self.called is None else compute_digest(self.called, self.arguments)
        except Exception:  # noqa: BLE001  # they may not have been validated yet, which will reject them
            return b""
