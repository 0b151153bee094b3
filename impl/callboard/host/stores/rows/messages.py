"""How a durable message is stored: as a reminder row of its sender (tla/stores/DurableMessages.tla).

The row's name is `callboard:message:TYPE:ID:VERSION:INDEX`. TYPE and ID are digests of the receiver's, which could be
too long for a name. The name up to there is the message's *queue*. VERSION is the one that the sender's commit expects,
and INDEX counts within that commit, so the names of a queue sort in the order of sending, without any clock.

The sender's host records attempts without its fencing token. They only decide on backoff, and a fenced write would
compete with the sender's turns for their row lock.

A message's own turn is exempt from the limit on undelivered messages. Otherwise an actor that sends to itself could
never complete one again.
"""

import hashlib
from functools import lru_cache
from typing import Protocol

import msgspec
from attrs import evolve

from callboard.host.common.errors import StoreError
from callboard.host.stores.base import MESSAGE_PREFIX, ActorKey, Reminder

ARGUMENT_BYTES_MAX = 64 * 1024
_SCHEDULE = "message"
"""What a message's row stores as its schedule. No reminder can have this one."""


class MessageStore(Protocol):
    """What a `StateStore` needs for messages, besides applying `Commit.messages` and `Commit.delivered`.

    No method checks a fencing token, or waits for a transaction of the sender.
    """

    async def load_message(self, sender: ActorKey, queue: str) -> Reminder | None:
        """Return the first of the sender's rows whose name begins with `queue`, if there is one."""

    async def begin_message(self, sender: ActorKey, queue: str) -> tuple[Reminder | None, bool]:
        """Like `load_message`. If the row's `attempts` and `unfinished` are 0, also try to set both to 1.

        Returns:
            The row as it was before, and whether its first attempt is now recorded.
        """

    async def update_message(self, row: Reminder) -> None:
        """Replace the row with this key, name and token, if it still exists."""


class Message(msgspec.Struct, frozen=True):
    """The payload of a message's row."""

    actor_type: str
    actor_id: str
    method: str
    arguments: bytes
    error: str = ""
    """Why the last attempt failed, beginning with the name of the exception's class."""
    trace_context: dict[str, str] = {}
    """The span that sent the message, if its host traces."""


def build_row(sender: ActorKey, message: Message, token: str, now_ms: int) -> Reminder:
    """Return a message's row. Its name is just the queue, until `number_row` completes it."""
    queue = name_queue(message.actor_type, message.actor_id)
    return Reminder(sender, queue, 0, None, msgspec.msgpack.encode(message), token, _SCHEDULE, set_ms=now_ms)


@lru_cache(maxsize=1024)  # each message needs it twice, and popular receivers get most messages
def name_queue(actor_type: str, actor_id: str) -> str:
    """Return the queue of any sender's messages to this receiver."""
    return f"{MESSAGE_PREFIX}{_digest(actor_type)}:{_digest(actor_id)}:"


def number_row(row: Reminder, version: int, index: int) -> Reminder:
    """Give a row from `build_row` its place in its queue."""
    return evolve(row, name=f"{row.name}{version:016x}:{index:08x}")


def count_first_attempt(row: Reminder | None) -> Reminder | None:
    """Return what `begin_message` writes after it has read this row, if anything."""
    return None if row is None or row.attempts or row.unfinished else evolve(row, attempts=1, unfinished=1)


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def get_queue(name: str) -> str:
    """Return the queue of the row with this name."""
    return name.rsplit(":", 2)[0] + ":"


def get_type_digest(queue: str) -> str:
    """Return what all queues to actors of one type have in common."""
    return queue.removeprefix(MESSAGE_PREFIX).partition(":")[0]


def decode_row(row: Reminder) -> Message:
    """Return a row's message, or raise StoreError if it is corrupt."""
    try:
        return msgspec.msgpack.decode(row.payload, type=Message)
    except ValueError as error:
        raise StoreError(f"cannot decode message {row.token} of {row.key}: {error}") from None


def with_error(row: Reminder, error: str) -> Reminder:
    """Return the row with another `Message.error`."""
    return evolve(row, payload=msgspec.msgpack.encode(msgspec.structs.replace(decode_row(row), error=error)))
