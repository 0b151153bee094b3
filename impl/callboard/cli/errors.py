"""The errors that end a command, and their exit codes."""

from collections.abc import Collection
from typing import TYPE_CHECKING, override

import click

from callboard.util.text import escape_unprintable

if TYPE_CHECKING:  # every command imports this module, even --help
    from callboard.transport import Reason


class _CommandError(click.ClickException):
    """An error that is shown as `message`, followed by `more_lines`."""

    def __init__(self, message: str, *more_lines: str) -> None:
        super().__init__(message)
        self._more_lines = more_lines

    @override
    def format_message(self) -> str:
        return "\n".join(map(escape_unprintable, (self.message, *self._more_lines)))


class RejectedError(_CommandError):
    """The request was rejected (exit code 1)."""

    exit_code = 1


class UnknownError(_CommandError):
    """The outcome is unknown, for example because no replica responded or no quorum confirmed it (exit code 3).

    Attributes:
        may_be_done: Whether a replica may have executed the request.
        reasons: The reason codes of the replicas; None for each that gave none.
    """

    exit_code = 3

    def __init__(
        self, message: str, *more_lines: str, may_be_done: bool = False, reasons: Collection[Reason | None] = ()
    ) -> None:
        super().__init__(message, *more_lines)
        self.may_be_done = may_be_done
        self.reasons = reasons
