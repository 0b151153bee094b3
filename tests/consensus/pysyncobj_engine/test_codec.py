"""Tests that the peer codec accepts only the defined message types."""

import contextlib
import random

import msgspec
import pytest

from callboard.consensus.pysyncobj_engine import codec

MESSAGES: list[codec.Message] = [
    codec.RequestVote(2, 7, 1),
    codec.Vote(2),
    codec.RequestPreVote(3, 7, 1),
    codec.PreVote(3, 2, granted=True),
    codec.Append(9, 3, 6, 7, 1, [(b"\x00set", 8, 2), (b"\x01", 9, 3)]),
    codec.SnapshotChunk(4, 3, 100, 2, 0, last=False, data=b"abc"),
    codec.Acknowledge(4, 3, 8, reset=True, success=False),
    codec.ReadIndex(1),
    codec.ReadIndexReply(1, 12),
    codec.TimeoutNow(3),
    codec.Ping(5),
    codec.Pong(5),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_messages_round_trip_through_the_codec(message: codec.Message) -> None:
    assert codec.decode(codec.encode(message)) == message


def test_mutated_messages_decode_or_are_rejected() -> None:
    generator = random.Random(7)
    for _ in range(3000):
        payload = bytearray(codec.encode(generator.choice(MESSAGES)))
        for _ in range(generator.randrange(1, 4)):
            payload[generator.randrange(len(payload))] = generator.randrange(256)
        with contextlib.suppress(codec.BadMessage):
            codec.decode(bytes(payload))


@pytest.mark.parametrize(
    "value",
    [
        ["append", 9, 3, 6, 7, 1, [[b"\x00a", 9, 2]]],  # a gap in the indexes
        ["append", 9, 3, 6, 7, 1, [[b"\x00a", 8, 4]]],  # an entry of a later term
        ["append", 9, 3, 6, 7, 2, [[b"\x00a", 8, 1]]],  # decreasing terms
        ["append", 9, 3, 6, 7, 1, [[b"", 8, 2]]],  # an entry without a type byte
        ["append", 9, 3, 6, 7, 1, [[b"\x02a", 8, 2]]],  # a change of membership
        ["append", 9, 3, 6, 7, 1, [[b"\x03a", 8, 2]]],  # a change of code version
        ["append", 9, 0, 6, 7, 1, []],  # no such term
        ["append", 9, 2**63, 6, 7, 1, []],
        ["append", 9, 3, -1, 7, 1, []],
        ["append", 9, 3, 6, 7, 1, [], 1],
        ["append", 9, 3.0, 6, 7, 1, []],
        ["ack", 4, 3, 0, True, False],
        ["ack", 4, 3, "8", True, False],
        ["timeout_now", 4],
        ["apply_command", b"x"],
        {"type": "append_entries", "term": 10**6},
        "readonly",
        None,
        [[[[[]]]]],
    ],
)
def test_malformed_input_is_rejected(value: object) -> None:
    with pytest.raises(codec.BadMessage):
        codec.decode(msgspec.msgpack.encode(value))


def test_deep_nesting_is_rejected() -> None:
    with pytest.raises(codec.BadMessage):
        codec.decode(b"\x91" * 100_000)
