"""The host's end of a call stream, which `common/exchange.py` describes."""

import asyncio
from collections import deque
from functools import lru_cache, partial
from typing import Any, Protocol

from attrs import Factory, define
from google.protobuf.message import DecodeError

from callboard.host.common.exchange import BATCH_BYTES, CALLS_MAX, MESSAGES_AHEAD
from callboard.host.common.lost_hosts import LostHosts
from callboard.host.common.results import Sink
from callboard.protos.generated.actors_pb2 import CallerMessage, Failure, HostMessage, InvokeReply, InvokeRequest
from callboard.transport import OK, Code, ServerCall, Status, StatusError
from callboard.util.logs import get_logger
from callboard.util.permits import Permits

log = get_logger(__name__)

REPLY_BYTES_MAX = 16 * 1024 * 1024
"""The size of a stream's reply buffer. While more is unread, no further call of the stream begins."""
UNREAD_BYTES_MAX = 256 * 1024 * 1024
"""Turns that have begun can overfill the reply buffer. Beyond this size, their large results are discarded."""
ARGUMENT_BYTES_MAX = 256 * 1024 * 1024
"""The host stops reading a stream while its queued and running calls exceed this size."""
UNREAD_MS = 10_000
"""A stream is closed if its reply buffer is half full and the caller reads nothing for this long."""


class CallHandler(Protocol):
    """Runs the calls of one stream."""

    def begin_message(self) -> None:
        """Note that the calls of one message have arrived, and are about to start."""

    def start(self, call: ServedCall, /) -> object:
        """Start a call, which later gets `succeed` or `fail`. Returns a handle, or the reason (a str) if it is shed."""

    def abandon(self, handle: Any, /) -> None:
        """Cancel a call whose caller has given up."""

    def describe(self, request: InvokeRequest, error: Exception, /) -> Failure:
        """Return what the caller is told about an error."""


class ServedCall:
    """The host's end of one call, and the `Caller` for its turn. `results` is set if the method streams."""

    __slots__ = ("_calls", "handle", "lost_hosts", "number", "request", "results", "size_bytes")
    handle: Any
    lost_hosts: LostHosts
    """Set by `share_lost_hosts`."""

    def __init__(self, calls: ServerCallStream, request: InvokeRequest, number: int, size_bytes: int) -> None:
        self._calls = calls
        self.request = request
        self.number = number
        self.size_bytes = size_bytes
        self.results: Sink | None = None

    def share_lost_hosts(self) -> LostHosts:
        """Return the lost hosts of the call's chain, which both ends keep up to date while the call is open."""
        self.lost_hosts = LostHosts()
        if self.request.HasField("lost_hosts"):  # any other caller would take a notice for the end of the call
            self.lost_hosts.add(self.request.lost_hosts.incarnations)
            self.lost_hosts.listeners[None] = partial(self._calls.report_loss, self.number)
        return self.lost_hosts

    def succeed(self, result: bytes) -> None:
        """Send the result."""
        self._calls.reply(self, InvokeReply(number=self.number, result=result).SerializeToString())

    def fail(self, error: Exception) -> None:
        """Send the error."""
        failure = self._calls.handler.describe(self.request, error)
        self._calls.reply(self, InvokeReply(number=self.number, failure=failure).SerializeToString())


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


@define(eq=False)
class _Replies:
    """The replies of one message. `streamed_bytes` is the part of `size_bytes` that streamed results take."""

    payloads: list[bytes] = Factory(list)
    size_bytes: int = 0
    streamed_bytes: int = 0


def create_reply_buffer() -> Permits:
    """Return the counter for one stream's unread replies."""
    return Permits("unread reply bytes", REPLY_BYTES_MAX)


class ServerCallStream:
    """The host's end of a stream. It cancels a call if the caller abandons it or disconnects.

    It counts replies in `unread_bytes` until the caller reads them. While that is overdrawn, it accepts no calls, and
    admission control holds back those that it has accepted.
    """

    def __init__(self, stream: ServerCall, handler: CallHandler, payload_bytes_max: int, unread_bytes: Permits) -> None:
        self._stream = stream
        self.handler = handler
        self._results = Permits("bytes of streamed results", REPLY_BYTES_MAX)
        self._argument_bytes = 0
        self._reading_limit: asyncio.Timeout | None = None
        self._running: dict[int, ServedCall] = {}
        self._newest = 0
        self._messages_read = 0
        self._messages_acknowledged = 0
        self._retired = False
        self._complete = False
        """The caller has finished sending."""
        self._first = HostMessage(payload_bytes_max=payload_bytes_max)
        self._unsent: deque[_Replies] = deque()
        """The messages to write. Replies are added to the last."""
        self._unread_bytes = unread_bytes
        self._wakeup = asyncio.Event()
        self._bytes_released = asyncio.Event()
        """Set when buffered arguments or unread replies are released."""

    async def serve(self) -> Status:
        """Serve calls until the stream is ended or retired and drained, or the caller stops reading."""
        try:
            async with asyncio.timeout(None) as self._reading_limit:
                return await self._serve()
        except TimeoutError:
            if self._reading_limit is None or not self._reading_limit.expired():
                raise
            text = "caller is not reading replies; cancelling its calls"
            unread_bytes = self._unread_bytes.held
            log.warning(text, certificate=str(self._stream.peer or ""), unread_bytes=unread_bytes, ms=UNREAD_MS)
            return Status(Code.RESOURCE_EXHAUSTED, f"{unread_bytes} bytes of replies were not read")
        finally:
            while self._unsent:
                self._release(self._unsent.popleft())

    async def _serve(self) -> Status:
        await self._stream.write(self._stamp(self._first))
        reader = asyncio.ensure_future(self._read())
        has_sent_last_call = False
        try:
            while True:
                while self._unsent or self._owes_acknowledgement():
                    await self._write()
                if self._retired and not has_sent_last_call:
                    has_sent_last_call = True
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
            for call in list(self._running.values()):
                self._abandon(call)
            await asyncio.gather(reader, return_exceptions=True)

    def retire(self) -> None:
        """Stop accepting calls, and tell the caller which was the last one accepted."""
        self._retired = True
        self._wakeup.set()

    async def _read(self) -> None:
        """Read the caller's messages. Raises StatusError on a protocol violation."""
        try:
            while (payload := await self._stream.read()) is not None:
                self._handle_message(CallerMessage.FromString(payload))
                while self._unread_bytes.held > REPLY_BYTES_MAX or self._argument_bytes > ARGUMENT_BYTES_MAX:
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
                self._abandon(self._running[number])
        if message.calls and not self._retired:
            self.handler.begin_message()
            for payload in message.calls:
                self._begin(InvokeRequest.FromString(payload), len(payload))
        for number in message.taken:
            if (call := self._running.get(number)) is not None and call.results is not None:
                call.results.mark_taken()
        if message.lost_hosts:
            self._record_losses(message)
        self._messages_read += 1
        if self._owes_acknowledgement():
            self._wakeup.set()

    def _record_losses(self, message: CallerMessage) -> None:
        for number, lost in sorted(message.lost_hosts.items()):  # a map's own order would vary between simulations
            if (call := self._running.get(number)) is not None and call.request.HasField("lost_hosts"):
                call.lost_hosts.add(lost.incarnations)

    def report_loss(self, number: int) -> None:
        """Tell the caller which hosts the chain of a call has lost, if that call is still open."""
        if (call := self._running.get(number)) is not None:
            reply = InvokeReply(number=number)
            reply.lost_hosts.incarnations.extend(call.lost_hosts.incarnations)
            self._send(reply.SerializeToString())

    def _begin(self, request: InvokeRequest, size_bytes: int) -> None:
        if (number := request.number) <= self._newest:
            raise StatusError(Code.INVALID_ARGUMENT, f"call {number} came after call {self._newest}")
        self._newest, call = number, ServedCall(self, request, number, size_bytes)
        if wait_ms := request.results_wait_ms:
            call.results = _RemoteSink(self, number, wait_ms)
        if len(self._running) >= CALLS_MAX:
            handle: object = f"{len(self._running)} calls from this caller are already running"
        else:
            handle = self.handler.start(call)
        if isinstance(handle, str):
            self._send(InvokeReply(number=number).SerializeToString() + _encode_rejection(handle))
        else:
            call.handle, self._running[number] = handle, call
            self._argument_bytes += size_bytes

    def _abandon(self, call: ServedCall) -> None:
        self.handler.abandon(call.handle)
        self._end(call)
        self._wakeup.set()

    def _end(self, call: ServedCall) -> None:
        del self._running[call.number], call.handle  # the handle refers to the call
        if self._argument_bytes > ARGUMENT_BYTES_MAX:
            self._bytes_released.set()
        self._argument_bytes -= call.size_bytes

    def reply(self, call: ServedCall, payload: bytes) -> None:
        """End a call, and send its encoded reply with the next message."""
        if self._unread_bytes.held > UNREAD_BYTES_MAX and len(payload) > UNREAD_BYTES_MAX // CALLS_MAX:
            text = (
                f"the result of {call.request.actor_type}.{call.request.method} was discarded: this caller has yet to "
                f"read {self._unread_bytes.held} bytes of replies; reduce concurrency, or stream large results"
            )
            failure = Failure(kind=Failure.UNKNOWN_OUTCOME, text=text)
            payload = InvokeReply(number=call.number, failure=failure).SerializeToString()
        self._end(call)
        self._send(payload)

    async def send_streamed(self, reply: InvokeReply) -> None:
        """Send a streamed result with the next message, once the caller has read enough of those before."""
        payload = reply.SerializeToString()
        await self._results.acquire(len(payload))
        self._send(payload)
        self._unsent[-1].streamed_bytes += len(payload)

    def _send(self, payload: bytes) -> None:
        if not self._unsent or self._unsent[-1].size_bytes >= BATCH_BYTES:
            self._unsent.append(_Replies())
            self._wakeup.set()
        replies = self._unsent[-1]
        size_bytes = len(payload)
        replies.payloads.append(payload)
        replies.size_bytes += size_bytes
        self._unread_bytes.take(size_bytes)
        if self._unread_bytes.held > REPLY_BYTES_MAX // 2 >= self._unread_bytes.held - size_bytes:
            self._limit_reading()

    def _limit_reading(self) -> None:
        """Give the caller UNREAD_MS to read the next message, if the reply buffer is half full."""
        if self._reading_limit is not None and not self._reading_limit.expired():
            is_within = self._unread_bytes.held <= REPLY_BYTES_MAX // 2
            self._reading_limit.reschedule(None if is_within else asyncio.get_running_loop().time() + UNREAD_MS / 1000)

    async def _write(self) -> None:
        replies = self._unsent.popleft() if self._unsent else _Replies()
        try:
            await self._stream.write(self._stamp(HostMessage(replies=replies.payloads)))
        except BaseException:
            self._unsent.appendleft(replies)  # `serve` reports and releases them
            raise
        self._release(replies)
        self._bytes_released.set()
        self._limit_reading()

    def _release(self, replies: _Replies) -> None:
        self._unread_bytes.release(replies.size_bytes)
        self._results.release(replies.streamed_bytes)
