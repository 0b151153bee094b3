"""Keeps the last error of a reminder's handler in the store, for `callboard actor show`.

The text follows the reminder's token. Stores and hosts only compare tokens, so this needs no column, and each attempt
writes a new token in any case. The failed attempt cannot store its own error: its commit may still arrive, and must
then find its token.
"""

from callboard.host.stores.base import Reminder

ERROR_CHARACTERS_MAX = 300


def add_error(token: str, error: str) -> str:
    """Return a new token followed by an error, which may be empty."""
    storable = error[:ERROR_CHARACTERS_MAX].replace("\0", "\\x00")  # PostgreSQL rejects NUL in text
    return f"{token} {storable}" if error else token


def get_error(reminder: Reminder) -> str:
    """Return the class name and text of the last exception before the latest attempt, or "" if there was none."""
    return reminder.token.partition(" ")[2]
