"""An outbox starts writes immediately, and otherwise behaves like a writer task."""

import asyncio
from typing import cast

import pytest

from callboard.server.hosts.outbox import Outbox
from callboard.transport import Code, ServerCall, StatusError


class BlockedCall:
    """A fake call whose writes block until `room` completes. Its outbox starts with two messages."""

    def __init__(self) -> None:
        self.written: list[bytes] = []
        self.room: asyncio.Future[None] = asyncio.Future()
        self.outcome: asyncio.Future[None] = asyncio.Future()
        self.outbox = Outbox(cast("ServerCall", self), 1, self.outcome)
        self.outbox.put(b"1")
        self.outbox.put(b"2")

    async def write(self, message: bytes) -> None:
        self.written.append(message)
        await self.room
        await asyncio.sleep(0)


async def test_writes_start_immediately_and_never_overlap() -> None:
    call = BlockedCall()
    assert call.written == [b"1"]
    call.room.set_result(None)
    await call.outbox.flush()
    assert call.written == [b"1", b"2"]
    assert not call.outcome.done()


async def test_failed_write_is_reported_and_stops_outbox() -> None:
    call = BlockedCall()
    call.room.set_exception(StatusError(Code.CANCELLED, "the client is gone"))
    with pytest.raises(StatusError, match="gone"):
        await call.outcome
    await call.outbox.close()
    assert call.written == [b"1"]


@pytest.mark.parametrize("has_room", [False, True])
async def test_close_cancels_the_write_in_progress(has_room: bool) -> None:
    call = BlockedCall()
    if has_room:
        call.room.set_result(None)
    await call.outbox.close()
    assert call.room.done()
    assert call.written == [b"1"]
