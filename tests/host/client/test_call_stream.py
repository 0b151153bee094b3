"""Tests a host's buffering and backpressure for slow or stalled callers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import pytest

from callboard.host.client import stream
from callboard.host.client.stream import REPLY_BYTES_MAX, UNREAD_MS, ReplySize, ReplySizes, ServerCallStream
from callboard.host.common.results import AHEAD_MAX, Results, Sink
from callboard.protos.generated.actors_pb2 import CallerMessage, Failure, HostMessage, InvokeReply, InvokeRequest
from callboard.testing.virtual_time import advance
from callboard.transport import Code, Status, StatusError
from callboard.transport.identity import Identity

pytestmark = pytest.mark.virtual_time

MB = 1_000_000
CALLS = 200


class Caller:
    """The caller's end of a stream. It reads messages while `reads` is set, and then counts replies in `answered`."""

    peer: Identity | None = None

    def __init__(self) -> None:
        self.messages: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.reads = asyncio.Event()
        self.answered = 0
        self.failures: list[Failure] = []

    async def read(self) -> bytes | None:
        return await self.messages.get()

    async def write(self, message: bytes) -> None:
        read = HostMessage.FromString(message)
        if not read.payload_bytes_max:
            await self.reads.wait()
        self.answered += len(read.replies)
        self.failures += [each.failure for each in map(InvokeReply.FromString, read.replies) if each.failure.text]

    def call(self, methods: Iterable[str], first: int = 1, results_wait_ms: int = 0, depth: int = 0) -> None:
        """One message with calls."""
        requests = [
            InvokeRequest(
                actor_type="A",
                method=method,
                number=number,
                timeout_ms=600_000,
                results_wait_ms=results_wait_ms,
                depth=depth,
            )
            for number, method in enumerate(methods, first)
        ]
        message = CallerMessage(calls=[request.SerializeToString() for request in requests])
        self.messages.put_nowait(message.SerializeToString())


class Actors:
    """Answers calls by method name: "large" and "small", instantly or after a "slow" second; "stream"; those
    that "wait" for one that "wakes" them. `kept_bytes`: of results that were made."""

    def __init__(self) -> None:
        self.kept_bytes = 0
        self.woken = asyncio.Event()

    async def reply(self, request: InvokeRequest, _bytes_max: int, results: Sink | None) -> InvokeReply:
        if "slow" in request.method:
            await asyncio.sleep(1)
        if request.method == "wakes":
            self.woken.set()
        if request.method == "waits":
            await self.woken.wait()
        if results is not None:
            for _ in range(100):
                self.kept_bytes += MB
                await results.put(bytes(MB))
            return InvokeReply(result=b"")
        result = bytes(MB if "large" in request.method else 10)
        self.kept_bytes += len(result)
        if request.method == "fails":
            return InvokeReply(failure=Failure(kind=Failure.BAD_CALL))
        return InvokeReply(result=result)


@pytest.fixture
def caller() -> Caller:
    return Caller()


@pytest.fixture
def actors() -> Actors:
    return Actors()


def serve(caller: Caller, actors: Actors) -> asyncio.Task[Status]:
    return asyncio.ensure_future(ServerCallStream(caller, actors.reply, MB, 2 * MB, {}).serve())


@pytest.mark.slow
@pytest.mark.parametrize("method", ["large", "slow large"])
async def test_unread_replies_are_bounded_and_no_call_is_lost(method: str, caller: Caller, actors: Actors) -> None:
    serving = serve(caller, actors)
    caller.reads.set()
    caller.call([method])
    await advance(2000)
    caller.reads.clear()
    caller.call([method] * CALLS, 2)
    await advance(UNREAD_MS - 1000)
    assert actors.kept_bytes <= REPLY_BYTES_MAX + 2 * MB
    caller.reads.set()
    await advance(100_000)
    assert caller.answered == CALLS + 1
    serving.cancel()


@pytest.mark.parametrize(
    "sizes", [{}, {("A", "slow small"): ReplySize(MB, MB)}], ids=["a new method", "after a large reply"]
)
async def test_calls_waiting_for_buffer_space_start_once_replies_prove_small(
    sizes: ReplySizes, caller: Caller, actors: Actors
) -> None:
    serving = asyncio.ensure_future(ServerCallStream(caller, actors.reply, MB, MB, dict(sizes)).serve())
    caller.reads.set()
    caller.call(["slow small"] * 250)
    await advance(2500)
    assert caller.answered == 250
    serving.cancel()


def test_small_replies_leave_buffer_space_for_the_largest() -> None:
    size = ReplySize()
    for size_bytes in (16 * MB, *[10] * 100):
        size.record(size_bytes)
    assert size.expected_bytes == MB


async def test_estimated_buffer_space_is_released_after_the_size_becomes_known(caller: Caller, actors: Actors) -> None:
    sizes: ReplySizes = {}
    serving = asyncio.ensure_future(ServerCallStream(caller, actors.reply, MB, REPLY_BYTES_MAX, sizes).serve())
    caller.reads.set()
    caller.call(["waits", "waits", "wakes"])
    await advance(50)
    sizes["A", "waits"] = ReplySize(10, 10)
    await advance(1000)
    assert caller.answered == 3
    serving.cancel()


async def test_a_call_without_buffer_space_fails_as_busy_before_its_deadline(caller: Caller, actors: Actors) -> None:
    serving = asyncio.ensure_future(
        ServerCallStream(caller, actors.reply, MB, MB, {("A", "waits"): ReplySize(MB, MB)}).serve()
    )
    caller.reads.set()
    caller.call(["waits"] * 20)
    await advance(599_990)
    assert [each.kind for each in caller.failures] == [Failure.BUSY] * 4
    assert (
        "A.waits got no buffer space for its result before the deadline: it needs 1000000 bytes"
        in caller.failures[0].text
    )
    actors.woken.set()
    await advance(0)
    assert (caller.answered, actors.kept_bytes) == (20, 16 * 10), "the refused calls did not run"
    serving.cancel()


async def test_unread_streamed_results_are_bounded(caller: Caller, actors: Actors) -> None:
    serving = serve(caller, actors)
    caller.call(["stream"] * 30, results_wait_ms=600_000)
    await advance(UNREAD_MS - 1000)
    assert actors.kept_bytes <= REPLY_BYTES_MAX + 30 * MB, "each turn has made one that waits for room"
    await advance(2000)
    assert serving.result().code is Code.RESOURCE_EXHAUSTED


async def test_a_stream_with_too_many_unread_replies_is_closed(caller: Caller, actors: Actors) -> None:
    serving = serve(caller, actors)
    caller.call(["large"] * CALLS)
    await advance(UNREAD_MS - 1000)
    assert not serving.done()
    await advance(2000)
    assert serving.result().code is Code.RESOURCE_EXHAUSTED


async def test_calls_that_wait_for_a_later_call_leave_room_for_it(caller: Caller, actors: Actors) -> None:
    serving = serve(caller, actors)
    caller.reads.set()
    caller.call(["waits"] * 100 + ["wakes"])
    await advance(10_000)
    assert caller.answered == 101
    serving.cancel()


@pytest.mark.parametrize("depth", [0, 2, 3, 4, 50, 999])
async def test_outer_calls_leave_buffer_space_for_nested_calls(caller: Caller, actors: Actors, depth: int) -> None:
    sizes = {("A", "waits"): ReplySize(MB, MB), ("A", "wakes"): ReplySize(MB, MB)}
    serving = asyncio.ensure_future(ServerCallStream(caller, actors.reply, MB, 2 * MB, sizes).serve())
    caller.reads.set()
    caller.call(["waits"] * 100, depth=depth)
    caller.call(["wakes"], first=101, depth=depth + 1)
    await advance(1000)
    assert caller.answered == 101
    caller.call(["wakes"], first=102, depth=1000)
    await advance(1000)
    assert caller.answered == 102
    serving.cancel()


@pytest.mark.parametrize(("bound", "limit", "answered"), [("ARGUMENT_BYTES_MAX", 30, 0), ("CALLS_MAX", 2, 8)])
async def test_calls_from_one_caller_are_bounded(
    *, bound: str, limit: int, answered: int, caller: Caller, actors: Actors, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It leaves further arguments unread, and refuses further calls."""
    monkeypatch.setattr(stream, bound, limit)
    serving = serve(caller, actors)
    caller.reads.set()
    for number in range(1, 11):
        caller.call(["waits"], number)
    await advance(1000)
    assert (caller.answered, caller.messages.qsize()) == (answered, 8 - answered)
    actors.woken.set()
    await advance(1000)
    assert caller.answered == 10
    serving.cancel()


async def test_a_call_that_is_abandoned_before_it_begins_is_forgotten(caller: Caller, actors: Actors) -> None:
    serving = serve(caller, actors)
    caller.call(["small"])
    caller.messages.put_nowait(CallerMessage(given_up=[1]).SerializeToString())
    caller.messages.put_nowait(None)
    await advance(0)
    assert serving.result().code is Code.OK, "the stream ends when no call runs any more"


async def test_a_host_that_streams_more_than_was_asked_for_is_rejected() -> None:
    results = Results(1000)
    for _ in range(32):
        results.put_nowait(b"")
    with pytest.raises(StatusError, match="more than 32 results"):
        results.put_nowait(b"")


async def test_a_first_call_gets_buffer_space_alongside_small_calls(caller: Caller, actors: Actors) -> None:
    served = ServerCallStream(caller, actors.reply, MB, REPLY_BYTES_MAX, {("A", "waits"): ReplySize(10, 10)})
    serving = asyncio.ensure_future(served.serve())
    caller.reads.set()
    caller.call(["waits", "small"])
    await advance(1000)
    assert caller.answered == 1
    serving.cancel()


async def test_a_turn_streams_its_results_while_calls_that_wait_for_it_hold_all_room(
    caller: Caller, actors: Actors
) -> None:
    served = ServerCallStream(caller, actors.reply, MB, 2 * MB, {("A", "waits"): ReplySize(MB, MB)})
    serving = asyncio.ensure_future(served.serve())
    caller.reads.set()
    caller.call(["slow stream"], results_wait_ms=600_000)
    caller.call(["waits"] * 20, 2)
    await advance(2000)
    assert caller.answered == AHEAD_MAX
    serving.cancel()


async def test_a_turn_streams_its_results_while_large_replies_keep_the_caller_busy(
    caller: Caller, actors: Actors, monkeypatch: pytest.MonkeyPatch
) -> None:
    streamed: list[bool] = []

    async def read_slowly(message: bytes) -> None:
        streamed.extend(
            InvokeReply.FromString(each).streamed != b"" for each in HostMessage.FromString(message).replies
        )
        await asyncio.sleep(0.1)

    monkeypatch.setattr(caller, "write", read_slowly)
    served = ServerCallStream(caller, actors.reply, MB, 2 * MB, {("A", "large"): ReplySize(MB, MB)})
    serving = asyncio.ensure_future(served.serve())
    caller.call(["slow stream"], results_wait_ms=600_000)
    caller.call(["large"] * CALLS, 2)
    await advance(5000)
    assert any(streamed)
    serving.cancel()
