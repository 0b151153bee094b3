"""The errors that end a command, and their exit codes."""

from __future__ import annotations

from collections.abc import Collection

import click

from callboard.transport import Reason


class RejectedError(click.ClickException):
    """The request was rejected (exit code 1)."""

    exit_code = 1


class UnknownError(click.ClickException):
    """No replica responded, or no quorum confirmed the response (exit code 3).

    Attributes:
        may_be_done: Whether a replica may have executed the request.
        reasons: The reason codes of the replicas; None for each that gave none.
    """

    exit_code = 3

    def __init__(self, message: str, *, may_be_done: bool = False, reasons: Collection[Reason | None] = ()) -> None:
        super().__init__(message)
        self.may_be_done = may_be_done
        self.reasons = reasons
