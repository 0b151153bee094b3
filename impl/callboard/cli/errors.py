"""The errors that end a command, and their exit codes."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:  # every command imports this module, even --help
    from callboard.transport import Reason


class RejectedError(click.ClickException):
    """The request was rejected (exit code 1)."""

    exit_code = 1


class UnknownError(click.ClickException):
    """The outcome is unknown, for example because no replica responded or no quorum confirmed it (exit code 3).

    Attributes:
        may_be_done: Whether a replica may have executed the request.
        reasons: The reason codes of the replicas; None for each that gave none.
    """

    exit_code = 3

    def __init__(self, message: str, *, may_be_done: bool = False, reasons: Collection[Reason | None] = ()) -> None:
        super().__init__(message)
        self.may_be_done = may_be_done
        self.reasons = reasons
