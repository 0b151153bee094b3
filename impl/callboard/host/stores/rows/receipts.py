"""How the answers of idempotent calls are stored: as entries of their actor ("Receipts" in spec/protocol.md).

A receipt has a row under its key. A caller's key also has one in an index by expiry, and both are always written and
removed together. Generated keys expire so soon that a sweep can read them all, which saves each call a row. These maps
have a colon in their names, so no application can declare them, and an actor's deletion spares them.
"""

from collections.abc import Iterable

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
EXPIRY_START, EXPIRY_BYTES = 5, 8
"""Where the value of every version of a receipt has its expiry, as a big-endian number. SQL can read it there."""
GRACE_MS = 60_000
"""A receipt outlives its expiry by this much, which allows for clocks that differ."""
OVERDUE_MS = 600_000
"""How long `forget_unused` lets an actor that is in use remove its own receipts, so as not to delay its commits."""
FORGET_MAX = 10_000
"""How many receipts `forget_unused` removes in one transaction."""

_VERSION_1 = b"\xc1\x92\x01"
"""A receipt is stored like any entry of schema version 1, which begins with these bytes."""
_UINT_64 = b"\xcf"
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
    chosen_digest: bytes = b""
    """Of the arguments without their defaults, if the caller has sent one."""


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


def read_expiry(entry: bytes, stored: bytes) -> int:
    """Return the time at which a generated key's receipt, or a row of the index, expires."""
    if entry.startswith(EXPIRIES.first):
        return int(entry[NAME_START - TIME_DIGITS : NAME_START], 16)
    return int.from_bytes(stored[EXPIRY_START : EXPIRY_START + EXPIRY_BYTES])


def list_rows(entry: bytes) -> tuple[bytes, ...]:
    """Return the stored keys of a receipt, given that of a generated key or of a row of the index."""
    return (entry, entry[NAME_START:]) if entry.startswith(EXPIRIES.first) else (entry,)


def find_expired_rows(entries: Iterable[tuple[bytes, bytes]], before_ms: int) -> set[bytes]:
    """Return the stored keys of the receipts among an actor's entries that expire before a Unix time."""
    dated = (each for each in entries if each[0].startswith((EXPIRIES.first, GENERATED_KEYS.first)))
    return {row for entry, stored in dated if read_expiry(entry, stored) < before_ms for row in list_rows(entry)}


def build_rows(key: Key, receipt: Receipt) -> dict[bytes, bytes]:
    """Return the entries of a receipt."""
    expires_ms, *others = msgspec.structs.astuple(receipt)[: None if receipt.chosen_digest else -1]
    name, expiry = name_receipt(key), msgspec.Raw(_UINT_64 + expires_ms.to_bytes(EXPIRY_BYTES))
    rows = {name: _VERSION_1 + msgspec.msgpack.encode((expiry, *others))}
    if not key.is_generated:
        rows[encode_expiry(expires_ms) + name] = _INDEX_VALUE
    return rows


def decode_receipt(stored: bytes) -> Receipt:
    """Decode a receipt. Raises ValueError if it is corrupt, or has a version that this release does not know."""
    if not stored.startswith(_VERSION_1):
        raise ValueError("it has an unknown version, so only a newer release can read it")
    try:
        return _decode(stored[len(_VERSION_1) :])
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
