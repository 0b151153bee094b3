"""How the answers of idempotent calls are stored: as entries of their actor ("Receipts" in spec/protocol.md).

A receipt has a row under its key, and one in an index by expiry. Both are always written and removed together. Their
maps have a colon in their names, so no application can declare them, and an actor's deletion spares them.
"""

from __future__ import annotations

import msgspec

from callboard.host.common.idempotency import AnswerKind, Key
from callboard.host.stores.entries import EntryKeys

RESERVED_FIRST, RESERVED_END = b"callboard:", b"callboard;"
"""The range of the entries that outlive their actor."""
CALLERS_KEYS = EntryKeys("callboard:keys", str)
GENERATED_KEYS = EntryKeys("callboard:calls", str)
EXPIRIES = EntryKeys("callboard:expiries", str)
"""Its keys are a time in `TIME_DIGITS` hexadecimal digits, followed by the stored key of a receipt."""
TIME_DIGITS = 12
NAME_START = len(EXPIRIES.first) + TIME_DIGITS
GRACE_MS = 60_000
"""A receipt outlives its expiry by this much, which allows for clocks that differ."""
FORGET_MAX = 10_000
"""How many receipts `forget_unused` removes in one transaction."""

_VERSION_1 = b"\xc1\x92\x01"
"""Begins an entry of schema version 1, so the tools of 1.1 can print these too."""
_INDEX_VALUE = _VERSION_1 + msgspec.msgpack.encode(None)
_PREFIXES = CALLERS_KEYS.first, GENERATED_KEYS.first


class Receipt(msgspec.Struct, array_like=True):
    """The answer for one key. A later release may append fields."""

    expires_ms: int
    method: str
    digest: bytes
    """Of the arguments. Empty for a generated key, which no other call has."""
    kind: AnswerKind
    payload: bytes


_decode = msgspec.msgpack.Decoder(Receipt).decode


def is_reserved(entry: bytes) -> bool:
    """Return whether an entry's stored key belongs to a receipt."""
    return entry.startswith(RESERVED_FIRST)


def name_receipt(key: Key) -> bytes:
    """Return the stored key of a receipt."""
    return _PREFIXES[key.is_generated] + key.text.encode()


def encode_expiry(time_ms: int) -> bytes:
    """Return what precedes the index's keys of this time, and follows all earlier ones."""
    return b"%b%012x" % (EXPIRIES.first, min(max(0, time_ms), 16**TIME_DIGITS - 1))


def split_expiry(index: bytes) -> tuple[int, bytes]:
    """Return the time and the receipt's stored key, given a key of the index."""
    return int(index[NAME_START - TIME_DIGITS : NAME_START], 16), index[NAME_START:]


def build_rows(name: bytes, receipt: Receipt) -> dict[bytes, bytes]:
    """Return the two entries of a receipt."""
    return {name: _VERSION_1 + msgspec.msgpack.encode(receipt), encode_expiry(receipt.expires_ms) + name: _INDEX_VALUE}


def decode_receipt(stored: bytes) -> Receipt:
    """Decode a receipt. Raises ValueError if it is corrupt, or has a version that this release does not know."""
    if not stored.startswith(_VERSION_1):
        raise ValueError("it has an unknown version, so only a newer release can read it")
    try:
        return _decode(stored[len(_VERSION_1) :])
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
