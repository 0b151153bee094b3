"""What the first replica accepts from a host, so that no host can disturb the relay or the leader that others share.

A message that is too large, or has too many items, closes its stream. Hosts split long reports to stay within these
limits (`split_renewal`). A stream that sends too fast is read more slowly.
"""

import asyncio
from typing import Any

from google.protobuf.message import DecodeError

from callboard.core.hosts.messages import ITEMS_MAX, RECORD_BYTES_MAX, RETAINED_BYTES_MAX
from callboard.protos.generated import host_pb2

MESSAGE_BYTES_MAX = RETAINED_BYTES_MAX + 2 * RECORD_BYTES_MAX
"""Fits the retained actors of one slot, which cannot be split, and stays below a replica's limit after relaying."""
TOTAL_ITEMS_MAX = RETAINED_BYTES_MAX // 8
"""The limit for all lists of a message together: more than the actors that a host can retain."""
WINDOW_BYTES = 64 * 1024
WINDOW_MESSAGES = 64
WINDOW_S = 0.1
"""The shortest time in which `WINDOW_MESSAGES` are read. With default timeouts, a host needs twenty times as long."""


def parse_host_message(payload: bytes, *, is_first: bool = False) -> host_pb2.HostMessage:
    """Parse a host's message and check its limits, which costs far less than converting it.

    Returns:
        The message.

    Raises:
        ValueError: The message is malformed, exceeds a limit, or is the first of its stream and not a hello.
    """
    _check("the message", len(payload), "bytes", MESSAGE_BYTES_MAX)
    try:
        message = host_pb2.HostMessage.FromString(payload)
    except DecodeError:
        raise ValueError(f"malformed message: {len(payload)} bytes are not a valid HostMessage") from None
    if is_first and not message.HasField("hello"):
        raise ValueError(f"the first message must be a hello, not {message.WhichOneof('message') or 'unknown'}")
    if len(payload) > ITEMS_MAX:  # each item takes at least a byte
        _check("the message", _count_items(message, ""), "items", TOTAL_ITEMS_MAX)
        _check("hello", message.hello.ByteSize(), "bytes", RECORD_BYTES_MAX)
        _check(
            "load", message.renewal.load.ByteSize() + message.renewal_part.load.ByteSize(), "bytes", RECORD_BYTES_MAX
        )
    return message


def _count_items(message: Any, path: str) -> int:
    total = 0
    for field, value in message.ListFields():
        if field.is_repeated:
            total += len(value)
            _check(path + field.name, len(value), "items", ITEMS_MAX)
            # The only list item that has lists. Visiting the fields of every item would cost as much as converting it.
            if field.message_type is host_pb2.SlotActors.DESCRIPTOR:
                total += sum(len(each.actor_ids) + len(each.incarnations) for each in value)
        elif field.message_type is not None:
            total += _count_items(value, f"{path}{field.name}.")
    return total


def _check(name: str, count: int, unit: str, limit: int) -> None:
    if count > limit:
        raise ValueError(f"{name} has {count} {unit}; the limit is {limit}")


class Window:
    """Divides a stream into flow control windows of `WINDOW_MESSAGES` or `WINDOW_BYTES`, and limits their rate."""

    def __init__(self) -> None:
        self._messages = self._bytes = 0
        self._began_s = asyncio.get_running_loop().time()

    def add(self, size_bytes: int) -> bool:
        """Count a message, and return whether the window is full."""
        self._messages += 1
        self._bytes += size_bytes
        return self._messages >= WINDOW_MESSAGES or self._bytes >= WINDOW_BYTES

    async def advance(self) -> None:
        """Wait until the next window may begin."""
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._began_s + WINDOW_S * self._messages / WINDOW_MESSAGES - loop.time())
        self._messages, self._bytes, self._began_s = 0, 0, loop.time()
