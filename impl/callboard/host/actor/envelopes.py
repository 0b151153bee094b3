"""The extra arguments and the results by which hosts deliver a durable message as a call."""

from typing import Any

import msgspec

from callboard.host.common.idempotency import add_argument
from callboard.host.stores.base import ActorKey, MessageId
from callboard.host.stores.checks import check_key, check_reminder_name

MESSAGE_ID = "-message"
"""An extra entry in the arguments of a message. Hosts of 1.0 reject the unknown argument, whereas they would ignore a
new field of the request, and apply the message at every attempt."""
FOLLOWS = "-follows"
"""An extra entry beside `MESSAGE_ID`: the name of the previous message, which may not be stored yet. Hosts of 2.0
reject the unknown argument, whereas they would ignore a new field of `Envelope`, and apply messages out of order."""
NOT_YET = msgspec.msgpack.encode(False)
"""The result of a message that has had no effect, through no fault of its own. The sender's host sends it again. An
error would count as a failed attempt and as a shed call."""
WINDOW_MIN, WINDOW_MAX = 2, 32
"""The bounds on a host's messages in flight to one receiver. With one, the receiver would idle while the next row is
read. More than two would only wait, except under `Actor.pipeline_turns`, where a message's result is such a number."""


class Envelope(msgspec.Struct, omit_defaults=True):
    """The value of `MESSAGE_ID`. Its first three fields are those of `MessageId`."""

    sender: ActorKey
    name: str
    token: str
    is_retry: bool = False
    """An earlier attempt has failed, or may have crashed a host."""
    follows: str | None = None
    """The value of `FOLLOWS`, once the arguments are decoded."""


_decode_envelope = msgspec.msgpack.Decoder(Envelope).decode
_decode_name = msgspec.msgpack.Decoder(str).decode


def mark_as_message(
    arguments: bytes, message: MessageId, *, is_retry: bool = False, follows: str | None = None
) -> bytes:
    """Add `MESSAGE_ID` to encoded arguments, and `FOLLOWS` if the message is a follower."""
    arguments = add_argument(arguments, MESSAGE_ID, Envelope(message.sender, message.name, message.token, is_retry))
    return arguments if follows is None else add_argument(arguments, FOLLOWS, follows)


def take_envelope(values: dict[str, Any]) -> Envelope:
    """Remove the entries of `mark_as_message` from a call's arguments, and decode them."""
    envelope = _decode_envelope(values.pop(MESSAGE_ID))
    envelope.follows = _decode_name(values.pop(FOLLOWS)) if FOLLOWS in values else None
    check_key(envelope.sender)  # invalid text would fail the other accesses of its batch
    check_reminder_name(envelope.name)
    check_reminder_name(envelope.token)
    return envelope
