"""The messages between replicas, as MessagePack records that are validated on receipt.

These replace the library's pickled dictionaries. A payload cannot reference a class or function: it either decodes to
one of the records below, with all values in range, or raises `BadMessage`.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

LARGEST = 2**62
"""An upper bound for indexes and terms. Larger values on the wire are invalid."""

type Index = Annotated[int, Meta(ge=1, le=LARGEST)]
type Count = Annotated[int, Meta(ge=0, le=LARGEST)]
type Entry = tuple[Annotated[bytes, Meta(min_length=1)], Index, Count]
"""(command, index, term), in the library's order. The command's first byte is its kind."""


DECODE_ERRORS = (msgspec.MsgspecError, ValueError, RecursionError)
"""The errors that decoding arbitrary bytes may raise (ValueError for invalid UTF-8)."""


class BadMessage(ValueError):
    """A peer sent an invalid message. The link should be closed."""


class _Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class RequestVote(_Record, frozen=True, tag="vote?"):
    """A candidate asks for a vote in `term`."""

    term: Index
    last_index: Index
    last_term: Count


class Vote(_Record, frozen=True, tag="vote!"):
    """A vote granted in `term`."""

    term: Index


class RequestPreVote(_Record, frozen=True, tag="prevote?"):
    """A follower asks whether a peer would vote for it in `term`. This changes no replica's term."""

    term: Index
    last_index: Index
    last_term: Count


class PreVote(_Record, frozen=True, tag="prevote!"):
    """The response to a pre-vote for term `asked`. `term` is the responder's current term."""

    asked: Index
    term: Count
    granted: bool


class Append(_Record, frozen=True, tag="append"):
    """The leader's entries that follow (`previous_index`, `previous_term`); without entries, a heartbeat."""

    sequence: Count
    term: Index
    commit_index: Count
    previous_index: Index
    previous_term: Count
    entries: list[Entry]
    acknowledged: tuple[Count, Count] = (0, 0)
    """Index and term of the last entry that the receiver has acknowledged to this leader; 0 where unknown."""


class SnapshotChunk(_Record, frozen=True, tag="snapshot"):
    """Part of the leader's snapshot at `index`, starting at `offset`. An empty non-final chunk is a heartbeat."""

    sequence: Count
    term: Index
    index: Count
    index_term: Count
    offset: Count
    last: bool
    data: bytes
    acknowledged: tuple[Count, Count] = (0, 0)
    """As in `Append`."""


class Acknowledge(_Record, frozen=True, tag="ack"):
    """A follower's response to message `sequence`, sent only after its journal is synced."""

    sequence: Count
    term: Index
    next_index: Index
    reset: bool
    success: bool


class ReadIndex(_Record, frozen=True, tag="barrier?"):
    """A follower asks the leader to confirm its leadership for a linearizable read."""

    number: Count


class ReadIndexReply(_Record, frozen=True, tag="barrier!"):
    """Leadership was confirmed by the entry at `index`, which was proposed after the request arrived."""

    number: Count
    index: Index


class Eligibility(_Record, frozen=True, tag="eligible"):
    """Whether the sender is eligible to lead. Peers are assumed eligible on a new link."""

    eligible: bool


class TimeoutNow(_Record, frozen=True, tag="timeout"):
    """The leader of `term` asks the receiver to take over. It keeps leading until the receiver campaigns."""

    term: Index


class Ping(_Record, frozen=True, tag="ping?"):
    """A follower that was asked to take over measures how fast its peers respond."""

    number: Count


class Pong(_Record, frozen=True, tag="ping!"):
    """The response to ping `number`."""

    number: Count


type Message = (
    RequestVote
    | Vote
    | RequestPreVote
    | PreVote
    | Append
    | SnapshotChunk
    | Acknowledge
    | ReadIndex
    | ReadIndexReply
    | Eligibility
    | TimeoutNow
    | Ping
    | Pong
)

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Encode a message as a frame payload."""
    return _encoder.encode(message)


def decode(payload: bytes) -> Message:
    """Return the message encoded in `payload`.

    Raises:
        BadMessage: The payload is malformed, a value is out of range, or the entries are not consecutive.
    """
    try:
        message: Message = _decoder.decode(payload)
    except DECODE_ERRORS as error:
        raise BadMessage(f"invalid Raft message: {error}") from error
    if isinstance(message, Append):
        _check_entries(message)
    return message


def _check_entries(message: Append) -> None:
    index, term = message.previous_index, message.previous_term
    for command, entry_index, entry_term in message.entries:
        if entry_index != index + 1 or entry_term < term or entry_term > message.term:
            raise BadMessage(
                f"entry ({entry_index}, term {entry_term}) cannot follow ({index}, term {term}) in term {message.term}"
            )
        if command[0] > KIND_NOTHING[0]:
            raise BadMessage(f"entry {entry_index} has the unknown kind {command[0]}")
        index, term = entry_index, entry_term


KIND_COMMAND = b"\x00"
"""The first byte of a state machine command, as defined by the library."""
KIND_NOTHING = b"\x01"
"""The first byte of a no-op entry, used by new leaders and for linearizable reads."""
