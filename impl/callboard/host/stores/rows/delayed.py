"""How a delayed message is stored until it is sent: as a reserved entry of its sender (tla/stores/DurableMessages.tla).

It cannot be a message's row with a due time. A host of 2.0 would deliver that up to two hours early, and each commit
and scan would pass all such rows. An entry costs nothing until it is read, and no release deletes a reserved one.

An entry begins in `SCHEDULED`, which is ordered by time. If its receiver has too many undelivered messages when it is
due, it moves to `PARKED`, which is ordered by receiver, so that it is not in the way of messages to others.

A sender with such entries has one row named `ALARM`, which is due no later than the first scheduled one. That name is a
message's, so a host of 2.0 keeps the row through a deletion. It tries to deliver it, fails, and reports `_REMEDY`.
"""

from collections.abc import AsyncGenerator

import msgspec

from callboard.host.stores.base import (
    ALARM,
    MESSAGE_PREFIX,
    TIME_MAX_MS,
    ActorKey,
    EntryStore,
    Reminder,
    ReminderChange,
)
from callboard.host.stores.entries import EntryKeys, EntryRange
from callboard.host.stores.rows.messages import Message, name_queue

DELAYED_PER_ACTOR_MAX = 10_000_000
PAGE = 200
"""This many of the largest messages fit in one read of entries."""
NEVER = TIME_MAX_MS
TOKEN_PREFIX = "later-"  # noqa: S105
"""Begins the id of a delayed message, which it keeps when it is sent."""

SCHEDULED = EntryKeys("callboard:scheduled", str)
"""Its keys are the due time, the version that the commit expected and an index, in hexadecimal digits, and the id."""
PARKED = EntryKeys("callboard:parked", str)
"""Its keys are the digests that name a queue, followed by the key that the message had in `SCHEDULED`."""
COUNT = EntryKeys("callboard:tally", str).encode("")
"""Holds the number of entries in both. It includes those that an operator has dropped, until both are empty."""

_TIME_DIGITS = 12
_PLACE_DIGITS = _TIME_DIGITS + 16 + 8
_VERSION_1 = b"\xc1\x92\x01"
"""Begins an entry of schema version 1."""
_REMEDY = "delayed messages need callboard 3.0: upgrade this host"
_SCHEDULE = "message"
"""As in the row of any message."""
_BLANK_DIGITS = str.maketrans("01", " \t")


class _Value(msgspec.Struct, array_like=True):
    """The parts of a message's row that its entry's key lacks. A later release may append fields."""

    queue: str
    set_ms: int
    payload: bytes
    jump_ms: int = 0
    """How far the sender's wall clock had just jumped ahead of `set_ms`. It was not yet known which time is right."""


def encode_entry(row: Reminder, version: int, index: int) -> tuple[bytes, bytes]:
    """Return the entry for a row from `build_row` that has a due time. Its `period_ms` carries `_Value.jump_ms`."""
    key = encode_time(row.due_at_ms) + f"{version:016x}{index:08x}{row.token}".encode()
    return key, _VERSION_1 + msgspec.msgpack.encode(_Value(row.name, row.set_ms, row.payload, row.period_ms or 0))


def decode_entry(sender: ActorKey, entry: bytes, stored: bytes) -> Reminder:
    """Reverse `encode_entry`. A corrupt entry becomes a corrupt message, which is reported and blocks no other."""
    value, place = _decode_value(stored), _get_place(entry)
    due_ms, token = int(place[:_TIME_DIGITS], 16), place[_PLACE_DIGITS:].decode()
    return Reminder(sender, value.queue, due_ms, None, value.payload, token, _SCHEDULE, set_ms=value.set_ms)


def decode_jump_ms(stored: bytes) -> int:
    """Return an entry's `_Value.jump_ms`."""
    return _decode_value(stored).jump_ms


def follow_jump(entry: bytes, stored: bytes) -> tuple[bytes, bytes]:
    """Return what replaces a scheduled entry, so that its delay counts from the time to which the clock had jumped."""
    value, place = _decode_value(stored), _get_place(entry)
    key = encode_time(int(place[:_TIME_DIGITS], 16) + value.jump_ms) + place[_TIME_DIGITS:]
    return key, _VERSION_1 + msgspec.msgpack.encode(_Value(value.queue, value.set_ms + value.jump_ms, value.payload))


def _decode_value(stored: bytes) -> _Value:
    try:
        return msgspec.msgpack.decode(stored.removeprefix(_VERSION_1), type=_Value)
    except ValueError:
        return _Value(name_queue("", ""), 0, stored)


def _get_place(entry: bytes) -> bytes:
    return entry.removeprefix(SCHEDULED.first).rpartition(b":")[2]


def encode_time(time_ms: int) -> bytes:
    """Return what precedes the scheduled entries of this time, and follows all earlier ones."""
    return b"%b%012x" % (SCHEDULED.first, min(max(0, time_ms), 16**_TIME_DIGITS - 1))


def name_parked(entry: bytes, queue: str) -> bytes:
    """Return the key under which a scheduled entry is parked."""
    return PARKED.encode(queue.removeprefix(MESSAGE_PREFIX)) + _get_place(entry)


def skip_receiver(parked: bytes) -> bytes:
    """Return what follows all parked entries that have the same receiver as this one."""
    return parked.rpartition(b":")[0] + b";"


def skip_receiver_type(parked: bytes) -> bytes:
    """Return what follows all parked entries whose receiver has the same type as this one's."""
    return parked.rsplit(b":", 2)[0] + b";"


def encode_count(count: int) -> bytes:
    """Return the value of `COUNT`."""
    return _VERSION_1 + msgspec.msgpack.encode(count)


def decode_count(stored: bytes) -> int:
    """Reverse `encode_count`."""
    return msgspec.msgpack.decode(stored.removeprefix(_VERSION_1), type=int)


def change_alarm(sender: ActorKey, due_ms: int, set_ms: int, version: int) -> ReminderChange:
    """Return the change that sets the alarm, or that removes it if it is due `NEVER`."""
    if due_ms == NEVER:
        return ReminderChange(ALARM, None)
    payload = msgspec.msgpack.encode(Message(sender.actor_type, sender.actor_id, _REMEDY, b"\x80"))
    # Each write needs a new token, or a late attempt of a 2.0 host could put an earlier alarm back. The token is blank
    # because `drop-message` of 2.0 refuses such an id. Dropping the alarm would strand the entries.
    token = f"{version:b}".translate(_BLANK_DIGITS)
    return ReminderChange(ALARM, Reminder(sender, ALARM, due_ms, None, payload, token, _SCHEDULE, set_ms=set_ms))


async def scan_delayed(store: EntryStore, sender: ActorKey) -> AsyncGenerator[Reminder]:
    """Yield a sender's delayed messages, without missing one that is parked meanwhile. Raises StoreError."""
    for keys in (SCHEDULED, PARKED):
        first = keys.first
        while page := (await store.peek_entries(sender, EntryRange(first, keys.end, PAGE)))[1]:
            for entry, stored in page.items():
                yield decode_entry(sender, entry, stored)
            first = max(page) + b"\0"
