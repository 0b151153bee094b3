"""Finds the methods and handlers that did nothing in a workload's run, because they always raised.

An invariant usually holds if nothing happens. A step can suppress the errors of its calls, and nobody awaits a reminder
or a message, so only the hosts know that a method never worked.
"""

import asyncio
from collections.abc import Collection

from attrs import Factory, define, field

from callboard.host.common import errors
from callboard.host.common.remote_errors import format_message

CAUSED_BY_FAULTS = (
    errors.NotServedError,
    errors.BusyError,
    errors.OutcomeUnknownError,
    errors.StaleFenceError,
    errors.VersionConflictError,
    errors.BrokenActivationError,
    errors.StoreUnavailableError,
)
_HANDLERS = {"reminder": "on_reminder"}
"""The names that users know, by the name of a turn."""


@define(eq=False)
class Outcomes:
    """How the runs of each method have ended. A method's name has the form `Wallet.add`."""

    returned: set[str] = Factory(set)
    raised: dict[str, str] = Factory(dict)
    """The first exception of its own that each method has raised."""
    _has_run: bool = field(init=False, default=False)

    def observe(self, actor_type: str, method: str, error: BaseException | None) -> None:
        """Record a run, unless a fault or a cancellation has ended it. This is a host's `RunObserver`."""
        name = f"{actor_type}.{_HANDLERS.get(method, method)}"
        self._has_run = True
        if name in self.returned:
            return
        if error is None:
            self.add(name, None)
        elif name not in self.raised and not _follows_fault(error, set()):
            self.add(name, f"{type(error).__name__}: {format_message(error):.300}")

    def add(self, name: str, error: str | None) -> None:
        """Record that a method has returned, or has raised the error that `error` describes."""
        if error is None:
            self.returned.add(name)
        else:
            self.raised.setdefault(name, error)

    def check(self, may_always_raise: Collection[str]) -> None:
        """Raise AssertionError if nothing has run, or if a method not in `may_always_raise` has only ever raised."""
        if not (self._has_run or self.returned or self.raised):
            raise AssertionError("nothing was checked, because no actor and no owned key was ever started")
        if names := sorted(self.raised.keys() - self.returned - set(may_always_raise)):
            causes = "".join(f"every run of {name} raised, first with {self.raised[name]}\n" for name in names)
            advice = f"If you expect that, set `may_always_raise = {names}` in the workload."
            raise AssertionError(f"the invariant holds, but {causes}{advice}")


def _follows_fault(error: BaseException | None, seen: set[int]) -> bool:
    """Return whether an exception is a fault or a cancellation, or was raised because of one."""
    if error is None or id(error) in seen:
        return False
    seen.add(id(error))
    if isinstance(error, BaseExceptionGroup):
        return all(_follows_fault(member, set(seen)) for member in error.exceptions)
    if isinstance(error, (*CAUSED_BY_FAULTS, asyncio.CancelledError, GeneratorExit)):
        return True
    return _follows_fault(error.__cause__ or error.__context__, seen)
