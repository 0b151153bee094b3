"""Multiplexes all calls to one host over a single gRPC stream.

`CallStream` is the caller's end and `ServerCallStream` the host's.

Each message carries the calls or replies that came together while the previous message was written. The host
acknowledges messages, and the caller stays at most `MESSAGES_AHEAD` ahead. A busy host therefore gets fewer and larger
messages, instead of a backlog in gRPC's buffers that it can neither see nor shed.

`DefiniteOrUnknown`: a call definitely did not run if the stream ended before it was written, or if the host reported an
earlier call as the last one it started. If the stream ends in any other way, the outcome is unknown.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from functools import lru_cache

from attrs import define
from google.protobuf.message import DecodeError

from callboard.host.common.limits import compute_reply_margin_ms
from callboard.host.common.logs import get_logger
from callboard.host.common.results import Results, Sink
from callboard.protos.generated.actors_pb2 import CallerMessage, Failure, HostMessage, InvokeReply, InvokeRequest
from callboard.transport import OK, Channel, Code, ServerCall, Status, StatusError, StreamCall
from callboard.transport.tls import Certificates
from callboard.util.futures import TimeLimit, fail
from callboard.util.permits import Permits

log = get_logger(__name__)

EXCHANGE = "/callboard.actors.v1.Actors/Exchange"
OPEN_MS = 5_000
"""Timeout for the host's first response on a stream. Any host that passes its peers' probes must be able to meet it."""
SILENCE_MS = 1_000
"""How long a call waits for the stream to open before it is routed again."""
CALLS_MAX = 20_000
"""The limit on concurrent calls per stream."""
BATCH_BYTES = 64 * 1024
"""Once a message reaches this size, further calls or replies go into the next one."""
FAILURE_BYTES_MAX = 512 * 1024
"""Allowance per message, on top of the payload, for a call chain or an exception with its traceback."""
REPLY_BYTES_MAX = 16 * 1024 * 1024
"""The size of a stream's reply buffer. While more is unread, no further call of the stream begins."""
UNREAD_BYTES_MAX = 256 * 1024 * 1024
"""Turns that have begun can overfill the reply buffer. Beyond this size, their large results are discarded."""
ARGUMENT_BYTES_MAX = 256 * 1024 * 1024
"""The host stops reading a stream while its queued and running calls exceed this size."""
UNREAD_MS = 10_000
"""A stream is closed if its reply buffer is half full and the caller reads nothing for this long."""
TAKEN_STEP = 16
"""A reader acknowledges streamed results in batches of this size, or after a quarter of the turn's timeout. It
acknowledges immediately once it has caught up, since the turn may be waiting to save its state."""
TIMEOUT_MS_MAX = 2**32 - 1
MESSAGES_AHEAD = 4
HOST_CLOCK_RATE = 1.001
"""Callers assume that the host's clock runs slightly fast, so that drift on an idle stream does not look like delay."""


def compute_message_limit(payload_bytes_max: int) -> int:
    """Return the message size limit for a given payload limit."""
    return payload_bytes_max + FAILURE_BYTES_MAX + BATCH_BYTES


@define(eq=False)
class _PendingCall:
    """A call awaiting its reply. `timer` enforces its deadline."""

    reply: asyncio.Future[InvokeReply]
    results: Results | None
    timer: asyncio.TimerHandle
    taken: int = 0
    """Streamed results consumed since the last acknowledgement."""
    reported_s: float = 0.0


class CallStream:
    """The caller's end of a stream. It accepts no new calls once `over` is set.

    Args:
        channel: The connection, which is closed with the stream.
        opening: The first message, which names the intended host.
        certificates: The certificates used to dial.
        ended: Called once, when the stream has ended.
    """

    def __init__(
        self,
        channel: Channel,
        opening: CallerMessage,
        certificates: Certificates | None,
        ended: Callable[[CallStream], None],
    ) -> None:
        self.certificates = certificates
        self.over = False
        self.payload_bytes_max = opening.payload_bytes_max
        """The host's argument size limit, once the stream is open."""
        self._channel = channel
        self._on_ended = ended
        self._opening = opening
        self._waiting: dict[int, _PendingCall] = {}
        self._number = 0
        self._written = 0
        """The number of the newest call that may have reached the host."""
        self._asked_s = math.inf
        """The time of the first call since the host's last message."""
        self._unsent: deque[tuple[int, bytes]] = deque()
        self._given_up: list[int] = []
        self._taken: list[int] = []
        self._messages_written = 0
        self._messages_read = 0
        self._clock_offset_s = 0.0
        self._wakeup = asyncio.Event()
        self._opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._has_started = False
        self._task = asyncio.ensure_future(self._run())

    # -- calls -------------------------------------------------------------------------------------------

    async def call(self, request: InvokeRequest, timeout_ms: int, results: Results | None = None) -> InvokeReply:
        """Make one call, passing any streamed items to `results`. Cancellation propagates to the host.

        Returns:
            The host's final reply.

        Raises:
            StatusError: No reply arrived. If `sent` is true, the call may have run.
        """
        ends = asyncio.get_running_loop().time() + timeout_ms / 1000
        if not self._opened.done():
            await asyncio.wait((self._opened,), timeout=min(timeout_ms, SILENCE_MS) / 1000)
            if not self._opened.done():
                raise StatusError(Code.UNAVAILABLE, "timed out connecting to the server", sent=False)
        self._opened.result()
        if self.over:
            raise StatusError(Code.UNAVAILABLE, "the host no longer accepts calls", sent=False)
        size = request.ByteSize()
        if len(request.arguments) > self.payload_bytes_max or size > self.payload_bytes_max + FAILURE_BYTES_MAX:
            text = f"the call has {size} bytes; the host accepts arguments of {self.payload_bytes_max}"
            raise StatusError(Code.INVALID_ARGUMENT, text, sent=False)
        if len(self._waiting) >= CALLS_MAX:
            raise StatusError(Code.UNAVAILABLE, f"{len(self._waiting)} calls are open already", sent=False)
        return await self._exchange(request, ends, results)

    async def _exchange(self, request: InvokeRequest, ends: float, results: Results | None) -> InvokeReply:
        loop = asyncio.get_running_loop()
        self._number = number = request.number = self._number + 1
        now_s = loop.time()
        request.timeout_ms = min(max(0, round((ends - now_s) * 1000)), TIMEOUT_MS_MAX)
        request.issued_s = now_s * HOST_CLOCK_RATE + self._clock_offset_s
        call = _PendingCall(loop.create_future(), results, loop.call_at(ends, self._expire, number))
        if results is not None:
            request.results_wait_ms = min(results.wait_ms, TIMEOUT_MS_MAX)
            results.report = lambda: self._take(number, call, results)
        self._waiting[number] = call
        self._asked_s = min(self._asked_s, now_s)
        self._unsent.append((number, request.SerializeToString()))
        self._wakeup.set()
        try:
            return await call.reply
        finally:
            call.timer.cancel()
            del self._waiting[number]
            if call.reply.cancelled():
                self._abandon(number)
            if self.over and not self._waiting:
                self._wakeup.set()

    def _abandon(self, number: int) -> None:
        if number <= self._written:
            self._given_up.append(number)
            self._wakeup.set()
        if asyncio.get_running_loop().time() - self._asked_s >= SILENCE_MS / 1000:
            self.retire()  # the connection may be dead: see whether the host accepts another stream

    def _expire(self, number: int) -> None:
        call = self._waiting[number]
        if not call.reply.done():
            fail(
                call.reply,
                StatusError(Code.DEADLINE_EXCEEDED, "timed out waiting for a reply", sent=number <= self._written),
            )
            self._abandon(number)

    def _take(self, number: int, call: _PendingCall, results: Results) -> None:
        """Record that the reader consumed a streamed result, and acknowledge it when due."""
        call.taken += 1
        if number in self._waiting:
            self._renew(number, call, results)
            now_s = asyncio.get_running_loop().time()
            late = now_s - call.reported_s >= results.wait_ms / 4000
            if call.taken >= TAKEN_STEP or late or not results.ahead:
                self._taken += [number] * call.taken
                call.taken, call.reported_s = 0, now_s
                self._wakeup.set()

    def _renew(self, number: int, call: _PendingCall, results: Results) -> None:
        """Restart the call's timer, since a streamed result arrived or was read."""
        call.timer.cancel()
        call.timer = asyncio.get_running_loop().call_later(results.wait_ms / 1000, self._expire, number)

    # -- the stream --------------------------------------------------------------------------------------

    def retire(self) -> None:
        """Stop accepting calls, and close after the last reply. Idempotent."""
        self.over = True
        self._wakeup.set()

    def abort(self) -> None:
        """Close immediately, failing calls in flight with an unknown outcome. Idempotent."""
        self.over = True
        if self._has_started:
            self._task.cancel()
        else:  # a task that is cancelled before its first step skips its `finally`, and would leave the calls waiting
            self._task.get_loop().call_soon(self._task.cancel)

    async def close(self, grace_ms: int = 0) -> None:
        """Stop accepting calls, wait up to `grace_ms` for those in flight, and abort the rest."""
        self.retire()
        if grace_ms:
            await asyncio.wait((self._task,), timeout=grace_ms / 1000)
        self.abort()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        self._has_started = True
        end = StatusError(Code.CANCELLED, "the call was abandoned in flight")
        try:
            await self._open_and_read()
            end = StatusError(Code.UNAVAILABLE, "the host ended the stream")
        except StatusError as error:
            end = StatusError(Code.UNAVAILABLE, error.text)
        finally:
            self.over = True
            fail(self._opened, _make_unsent_error(end.text))
            for number, call in self._waiting.items():
                fail(call.reply, StatusError(end.code, end.text, sent=number <= self._written))
            self._on_ended(self)
            await self._channel.close()

    async def _open_and_read(self) -> None:
        stream: StreamCall | None = None
        writer: asyncio.Task[None] | None = None
        try:
            try:
                async with TimeLimit(OPEN_MS / 1000):
                    stream = self._channel.stream(EXCHANGE)
                    await stream.write(self._opening.SerializeToString())
                    reply = await stream.read()
                if reply is None:
                    raise StatusError(Code.UNAVAILABLE, "the host is not accepting calls")
            except TimeoutError:
                raise StatusError(Code.UNAVAILABLE, "timed out connecting to the server") from None
            except StatusError as error:
                fail(self._opened, StatusError(error.code, error.text, sent=False, failure=error.failure))
                raise
            first = HostMessage.FromString(reply)
            self.payload_bytes_max = first.payload_bytes_max
            self._handle_message(first)
            writer = asyncio.ensure_future(self._write(stream))
            self._opened.set_result(None)
            while (payload := await stream.read()) is not None:
                self._handle_message(HostMessage.FromString(payload))
        except DecodeError:
            raise StatusError(Code.INTERNAL, "the host sent a malformed HostMessage") from None
        finally:
            if writer is not None:
                writer.cancel()
                await asyncio.gather(writer, return_exceptions=True)
            if stream is not None:
                stream.close()

    def _handle_message(self, message: HostMessage) -> None:
        self._asked_s = math.inf
        self._clock_offset_s = message.clock_s - asyncio.get_running_loop().time() * HOST_CLOCK_RATE
        if not self._may_write():
            self._wakeup.set()
        self._messages_read = message.messages_read
        for payload in message.replies:
            reply = InvokeReply.FromString(payload)
            call = self._waiting.get(reply.number)
            if call is None or call.reply.done():
                continue  # the call was given up
            if not reply.HasField("streamed"):
                call.reply.set_result(reply)
            elif call.results is not None:
                self._renew(reply.number, call, call.results)
                call.results.put_nowait(reply.streamed)
        if message.HasField("last_call"):
            self.retire()
            for number, call in self._waiting.items():
                if number > message.last_call:
                    fail(call.reply, _make_unsent_error("the host no longer accepts calls"))

    async def _write(self, stream: StreamCall) -> None:
        while self._waiting or not self.over:
            await self._wakeup.wait()
            self._wakeup.clear()
            while (self._unsent or self._given_up or self._taken) and self._may_write():
                self._messages_written += 1
                await stream.write(self._build_message())
        if self._given_up:
            await stream.write(self._build_message())
        await stream.end_writing()

    def _may_write(self) -> bool:
        return self._messages_written - self._messages_read < MESSAGES_AHEAD

    def _build_message(self) -> bytes:
        message, size = CallerMessage(given_up=self._given_up, taken=self._taken), 0
        self._given_up, self._taken = [], []
        while self._unsent and size < BATCH_BYTES:
            number, payload = self._unsent.popleft()
            call = self._waiting.get(number)
            if call is not None and not call.reply.done():  # otherwise it may have been reported as not sent
                message.calls.append(payload)
                size += len(payload)
                self._written = number
        return message.SerializeToString()


def _make_unsent_error(text: str) -> StatusError:
    return StatusError(Code.UNAVAILABLE, text, sent=False)


# -- the host's end ------------------------------------------------------------------------------------------------

Reply = Callable[[InvokeRequest, int, Sink | None], Awaitable[InvokeReply]]
"""Runs a call, given the request, the caller's result size limit, and a sink for streamed results."""


@lru_cache(maxsize=16)
def _encode_rejection(reason: str) -> bytes:
    """Return a busy reply without its call number. Protobuf merges concatenated messages."""
    return InvokeReply(failure=Failure(kind=Failure.BUSY, text=reason)).SerializeToString()


class _RemoteSink(Sink):
    """Sends the results of a turn to the caller's process."""

    def __init__(self, calls: ServerCallStream, number: int, wait_ms: int) -> None:
        super().__init__(wait_ms)
        self._calls = calls
        self._number = number

    async def put(self, result: bytes) -> None:
        await self.wait_for_capacity()
        self.count()
        reply = InvokeReply(number=self._number, streamed=result)
        await self._calls.send_streamed(reply)


def create_reply_buffer() -> Permits:
    """Return the counter for one stream's unread replies."""
    return Permits("unread reply bytes", REPLY_BYTES_MAX)


class ServerCallStream:
    """The host's end of a stream. It cancels a call if the caller abandons it or disconnects.

    It counts replies in `unread_bytes` until the caller reads them. While that is overdrawn, it accepts no calls, and
    admission control holds back those that it has accepted. A call fails as busy if `screen` returns a reason.
    """

    def __init__(
        self,
        stream: ServerCall,
        result: Reply,
        payload_bytes_max: int,
        caller_bytes_max: int,
        unread_bytes: Permits,
        *,
        screen: Callable[[InvokeRequest], str | None] = lambda _: None,
    ) -> None:
        self._stream = stream
        self._reply = result
        self._screen = screen
        self._caller_bytes_max = caller_bytes_max
        self._results = Permits("bytes of streamed results", REPLY_BYTES_MAX)
        self._argument_bytes = Permits("argument bytes", ARGUMENT_BYTES_MAX)
        self._reading_limit: asyncio.Timeout | None = None
        self._running: dict[int, asyncio.Task[None]] = {}
        self._streamed: dict[int, _RemoteSink] = {}
        self._newest = 0
        self._messages_read = 0
        self._messages_acknowledged = 0
        self._retired = False
        self._complete = False
        """The caller has finished sending."""
        self._first = HostMessage(payload_bytes_max=payload_bytes_max)
        self._unsent: deque[tuple[bytes, bool]] = deque()
        """Each reply, and whether it is a streamed result."""
        self._unread_bytes = unread_bytes
        self._unsent_bytes = 0
        """The part of `_unread_bytes` that has reached this stream."""
        self._wakeup = asyncio.Event()
        self._bytes_released = asyncio.Event()
        """Set when buffered arguments or unread replies are released."""

    async def serve(self) -> Status:
        """Serve calls until the stream is ended or retired and drained, or the caller stops reading."""
        try:
            async with TimeLimit(None) as self._reading_limit:
                return await self._serve()
        except TimeoutError:
            if self._reading_limit is None or not self._reading_limit.expired():
                raise
            text = "caller is not reading replies; cancelling its calls"
            log.warning(text, certificate=str(self._stream.peer or ""), unread_bytes=self._unsent_bytes, ms=UNREAD_MS)
            return Status(Code.RESOURCE_EXHAUSTED, f"{self._unsent_bytes} bytes of replies were not read")
        finally:
            self._release_replies(len(self._unsent))

    async def _serve(self) -> Status:
        await self._stream.write(self._stamp(self._first))
        reader = asyncio.ensure_future(self._read())
        told = False
        try:
            while True:
                while self._unsent or self._owes_acknowledgement():
                    await self._write()
                if self._retired and not told:
                    told = True
                    await self._stream.write(self._stamp(HostMessage(last_call=self._newest)))
                    continue
                if reader.done():
                    reader.result()
                if not self._running and (self._complete or self._retired):
                    return OK
                self._wakeup.clear()
                await self._wakeup.wait()
        finally:
            reader.cancel()
            for task in self._running.values():
                task.cancel()
            await asyncio.gather(reader, *self._running.values(), return_exceptions=True)

    def retire(self) -> None:
        """Stop accepting calls, and tell the caller which was the last one accepted."""
        self._retired = True
        self._wakeup.set()

    async def _read(self) -> None:
        """Read the caller's messages. Raises StatusError on a protocol violation."""
        try:
            while (payload := await self._stream.read()) is not None:
                self._handle_message(CallerMessage.FromString(payload))
                while self._unsent_bytes > REPLY_BYTES_MAX or self._argument_bytes.overdrawn:
                    self._bytes_released.clear()
                    await self._bytes_released.wait()
        except DecodeError:
            raise StatusError(Code.INVALID_ARGUMENT, "the caller sent a malformed CallerMessage") from None
        finally:
            self._complete = True
            self._wakeup.set()

    def _owes_acknowledgement(self) -> bool:
        """Return whether a separate acknowledgement is due. Sequential calls need none, as replies carry them."""
        return self._messages_read - self._messages_acknowledged >= MESSAGES_AHEAD // 2 and not self._complete

    def _stamp(self, message: HostMessage) -> bytes:
        message.messages_read = self._messages_acknowledged = self._messages_read
        message.clock_s = asyncio.get_running_loop().time()
        return message.SerializeToString()

    def _handle_message(self, message: CallerMessage) -> None:
        for number in message.given_up:
            if number in self._running:
                self._running[number].cancel()
        for payload in message.calls:
            if not self._retired:
                self._begin(InvokeRequest.FromString(payload), len(payload))
        for number in message.taken:
            if number in self._streamed:
                self._streamed[number].mark_taken()
        self._messages_read += 1
        if self._owes_acknowledgement():
            self._wakeup.set()

    def _begin(self, request: InvokeRequest, size: int) -> None:
        if request.number <= self._newest:
            raise StatusError(Code.INVALID_ARGUMENT, f"call {request.number} came after call {self._newest}")
        self._newest = request.number
        is_full = len(self._running) >= CALLS_MAX
        reason = (
            f"{len(self._running)} calls from this caller are already running" if is_full else self._screen(request)
        )
        if reason is None:
            self._argument_bytes.take(size)
            task = self._running[request.number] = asyncio.get_running_loop().create_task(self._handle_call(request))
            # A `finally` block would not run if the task were cancelled before its first step.
            task.add_done_callback(lambda _: self._on_ended(request.number, size))
        else:
            self._send(InvokeReply(number=request.number).SerializeToString() + _encode_rejection(reason))

    def _on_ended(self, number: int, size: int) -> None:
        del self._running[number]
        self._argument_bytes.release(size)
        self._bytes_released.set()
        if self._complete or self._retired:
            self._wakeup.set()

    async def _handle_call(self, request: InvokeRequest) -> None:
        number, sink = request.number, None
        if request.results_wait_ms:
            wait_ms = request.results_wait_ms - compute_reply_margin_ms(request.results_wait_ms)
            sink = self._streamed[number] = _RemoteSink(self, number, wait_ms)
        try:
            reply = await self._reply(request, self._caller_bytes_max, sink)
        finally:
            self._streamed.pop(number, None)
        if self._unsent_bytes > UNREAD_BYTES_MAX and reply.ByteSize() > UNREAD_BYTES_MAX // CALLS_MAX:
            text = (
                f"the result of {request.actor_type}.{request.method} was discarded: this caller has yet to read "
                f"{self._unsent_bytes} bytes of replies; reduce concurrency, or stream large results"
            )
            reply = InvokeReply(failure=Failure(kind=Failure.UNKNOWN_OUTCOME, text=text))
        reply.number = number
        self._send(reply.SerializeToString())

    async def send_streamed(self, reply: InvokeReply) -> None:
        """Send a streamed result with the next message, once the caller has read enough of those before."""
        payload = reply.SerializeToString()
        await self._results.acquire(len(payload))
        self._send(payload, is_streamed=True)

    def _send(self, payload: bytes, *, is_streamed: bool = False) -> None:
        """Send a reply with the next message."""
        was_within = self._unsent_bytes <= REPLY_BYTES_MAX // 2
        self._unsent.append((payload, is_streamed))
        self._unsent_bytes += len(payload)
        self._unread_bytes.take(len(payload))
        self._wakeup.set()
        if was_within and self._unsent_bytes > REPLY_BYTES_MAX // 2:
            self._limit_reading()

    def _limit_reading(self) -> None:
        """Give the caller UNREAD_MS to read the next message, if the reply buffer is half full."""
        if self._reading_limit is not None and not self._reading_limit.expired():
            is_within = self._unsent_bytes <= REPLY_BYTES_MAX // 2
            self._reading_limit.reschedule(None if is_within else asyncio.get_running_loop().time() + UNREAD_MS / 1000)

    async def _write(self) -> None:
        message, size = HostMessage(), 0
        for payload, _ in self._unsent:
            message.replies.append(payload)
            size += len(payload)
            if size >= BATCH_BYTES:
                break
        await self._stream.write(self._stamp(message))
        self._release_replies(len(message.replies))
        self._bytes_released.set()
        self._limit_reading()

    def _release_replies(self, count: int) -> None:
        """Remove the oldest `count` replies from the queue and release their bytes."""
        for _ in range(count):
            payload, is_streamed = self._unsent.popleft()
            self._unsent_bytes -= len(payload)
            self._unread_bytes.release(len(payload))
            if is_streamed:
                self._results.release(len(payload))
