"""Checks that every proposed command fits into a log entry, for tests that drive a leader without a server.

Full replicas need no such check: `server/proposer.py` logs an error, which fails the test or simulation.
"""

from callboard.consensus.interface import EngineLimits
from callboard.core.state.commands import LAST_ID, Command, Request, encode_request


def check_fits(command: Command) -> None:
    """Assert that a command is within the engines' default size limit."""
    size, limit = len(encode_request(Request(command, LAST_ID))), EngineLimits().command_bytes
    assert size <= limit, f"a {type(command).__name__} command has {size} bytes; the limit is {limit}"
