"""A law for all who drive the leaders of core without a server: a log entry takes every command that a leader proposes.

Whole replicas need no such check: `server/leader/proposer.py` logs an error, and no test or simulation may end with
one.
"""

from __future__ import annotations

from callboard.consensus.interface import EngineLimits
from callboard.core.state.commands import LAST_ID, Command, Request, encode_request


def check_fits(command: Command) -> None:
    """Compare the command's size with the limit of engines. Raises AssertionError if no entry takes the command."""
    size, limit = len(encode_request(Request(command, LAST_ID))), EngineLimits().command_bytes
    assert size <= limit, f"a {type(command).__name__} command has {size} bytes; a log entry takes {limit}"
