"""Multiplexes a follower's host streams to the leader over a single gRPC call.

A gRPC message costs more CPU time than processing a renewal does, so both directions are batched. Most renewals and
replies differ from their predecessor only in sequence number, and are compressed to little more than that.

`Relay` is the follower's side and `serve_relay` the leader's. Sending never blocks, because the peer may be frozen.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from google.protobuf.message import DecodeError

from callboard.protos.generated import host_pb2, relays_pb2
from callboard.server.hosts.driver import LeaderRunner, Link
from callboard.transport import OK, Channel, Code, ServerCall, Status, StatusError, read_first_message
from callboard.util.permits import Permits

RELAY = "/callboard.relays.v1.Relays/Relay"
GATHER_S = 0.02
"""Batching window for relayed messages. Renewals are at least 100 ms apart."""
PARTS_BYTES = 1 << 20
"""Maximum batch size. A larger part is sent alone."""
PART_BYTES = 64
"""Estimated encoding overhead per part."""
WAITING_BYTES = 1 << 28
"""Send buffer limit. Exceeding it ends the call and all its host streams."""
SILENT_S = 5.0
"""How long the leader may stay silent after a hello before the connection is considered lost."""


async def wait_first_status(*steps: Coroutine[Any, Any, Status]) -> Status:
    """Run the steps concurrently, return the first result and cancel the rest."""
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class _Writer:
    """Batches parts and writes them in order."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[relays_pb2.Part, int]] = deque()
        self._waiting_bytes = Permits("unsent relay bytes", WAITING_BYTES)
        self._closed = False
        self._due = asyncio.Event()
        self._full = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    def post(self, part: relays_pb2.Part, *, within_s: float = 0.0) -> None:
        """Queue a part to be flushed within `within_s`."""
        if self._closed:
            return
        size = len(part.message) + part.load.ByteSize() + len(part.text) + PART_BYTES
        self._waiting.append((part, size))
        self._waiting_bytes.take(size)
        if self._waiting_bytes.overdrawn:
            self._full.set()
        loop = asyncio.get_running_loop()
        at = loop.time() + within_s
        if not within_s:
            self._due.set()
        elif self._timer is None or at < self._timer.when():
            self._cancel_timer()
            self._timer = loop.call_at(at, self._due.set)

    def wake(self) -> None:
        """Let `run` write what is queued, and check whether it is over."""
        self._due.set()

    def close(self) -> None:
        """Discard unsent parts, and any that are posted later."""
        self._closed = True
        self._cancel_timer()
        while self._waiting:
            self._waiting_bytes.release(self._waiting.pop()[1])

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def run(
        self, write: Callable[[bytes], Awaitable[None]], is_over: Callable[[], bool] = lambda: False
    ) -> Status:
        """Write batches until the queue is empty and `is_over()` holds. Raise StatusError if the call fails."""
        while True:
            await self._due.wait()
            self._due.clear()
            self._cancel_timer()
            while self._waiting:
                parts, size = relays_pb2.Parts(), 0
                while self._waiting and (not size or size + self._waiting[0][1] <= PARTS_BYTES):
                    part, part_size = self._waiting.popleft()
                    parts.parts.append(part)
                    size += part_size
                self._waiting_bytes.release(size)
                await write(parts.SerializeToString())
            if is_over():
                return OK

    async def full(self) -> Status:
        """Wait for the send buffer to overflow, and return the error status."""
        await self._full.wait()
        return Status(Code.UNAVAILABLE, f"more than {WAITING_BYTES} bytes are queued for the other replica")


def _parse_parts(payload: bytes) -> relays_pb2.Parts:
    try:
        return relays_pb2.Parts.FromString(payload)
    except DecodeError:
        raise StatusError(Code.INVALID_ARGUMENT, f"malformed message: not valid Parts ({len(payload)} bytes)") from None


# -- the relay -----------------------------------------------------------------------------------------------------


class Relay:
    """Relays this replica's host streams to one leader. The call stays open while it has any streams.

    Each stream has a number, assigned by `open`, and a `Link` that receives the leader's messages.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._links: dict[int, Link] = {}
        self._newest = 0
        """Never reset: a cancelled call can still deliver parts, which must not reach the streams of the next call."""
        self._writer = _Writer()
        self._running: asyncio.Task[None] | None = None
        self._asked_at_s: float | None = None
        """When the first stream was opened since the leader's last message. Kept across cancelled calls."""

    def is_silent(self) -> bool:
        """Return whether the connection appears dead. gRPC would keep using it until TCP times out."""
        return self._asked_at_s is not None and asyncio.get_running_loop().time() - self._asked_at_s > SILENT_S

    def open(self, link: Link) -> int:
        """Open a stream and return its number. Send on it immediately: the leader expects ascending numbers."""
        if self._running is None:
            writer = self._writer = _Writer()
            self._running = asyncio.ensure_future(self._run(writer))
            self._running.add_done_callback(lambda _: writer.close())
        if self._asked_at_s is None:
            self._asked_at_s = asyncio.get_running_loop().time()
        self._newest += 1
        self._links[self._newest] = link
        return self._newest

    def send(self, number: int, link: Link, message: relays_pb2.RelayedMessage) -> None:
        """Forward a host message, or drop it if the stream has ended."""
        if self._links.get(number) is link:
            part = relays_pb2.Part(stream=number, message=message.SerializeToString())
            is_urgent = message.message.WhichOneof("message") in {"hello", "deregistration"}
            self._writer.post(part, within_s=0 if is_urgent else GATHER_S)

    def repeat_renewal(self, number: int, link: Link, renewal: int, load: host_pb2.Load, within_s: float) -> None:
        """Forward a renewal that differs from the previous one only in its number (`renewal`) and load."""
        if self._links.get(number) is link:
            self._writer.post(relays_pb2.Part(stream=number, repeated=renewal, load=load), within_s=within_s)

    def flush(self, number: int, link: Link) -> None:
        """Ask the leader to confirm once it has handled the stream's earlier messages."""
        if self._links.get(number) is link:
            self._writer.post(relays_pb2.Part(stream=number, flush=True), within_s=GATHER_S)

    def end(self, number: int, link: Link) -> None:
        """Stop relaying a stream. Idempotent."""
        if self._links.get(number) is link:
            del self._links[number]
            self._writer.post(relays_pb2.Part(stream=number, code=Code.CANCELLED), within_s=GATHER_S)
            if not self._links and self._running is not None:
                self._running.cancel()
                self._running = None

    def reroute(self) -> None:
        """Tell all streams to find the current leader. This one may be frozen or gone, and unable to end them."""
        for link in self._links.values():
            link.end(Status(Code.UNAVAILABLE, "the leader has changed"))

    async def close(self) -> None:
        """End all relayed streams and close the channel."""
        self._end_links(Status(Code.UNAVAILABLE, "the connection to the leader was closed"))
        try:
            if self._running is not None:
                self._running.cancel()
                await asyncio.gather(self._running, return_exceptions=True)
        finally:
            await self._channel.close()

    async def _run(self, writer: _Writer) -> None:
        try:
            call = self._channel.stream(RELAY)
            try:
                status = await wait_first_status(self._read(call.read), writer.run(call.write), writer.full())
            finally:
                call.close()
        except StatusError as error:
            status = error.status
        self._running = None
        self._end_links(status)

    def _end_links(self, status: Status) -> None:
        self._asked_at_s = None
        links, self._links = self._links, {}
        for link in links.values():
            link.end(status)

    async def _read(self, read: Callable[[], Awaitable[bytes | None]]) -> Status:
        while (payload := await read()) is not None:
            self._asked_at_s = None
            for part in _parse_parts(payload).parts:
                link = self._links.get(part.stream)
                if link is None:
                    continue  # already closed locally
                if part.code:
                    del self._links[part.stream]
                    link.end(Status(part.code, part.text))
                elif part.repeated:
                    link.repeat_reply(part.repeated)
                elif part.flush:
                    link.confirm_flush()
                else:
                    link.send(part.message)
        return Status(Code.UNAVAILABLE, "the leader ended the call")


# -- the leader ----------------------------------------------------------------------------------------------------


type FindRunner = Callable[[str, host_pb2.Hello], Awaitable[LeaderRunner | Status]]


async def serve_relay(call: ServerCall, find_runner: FindRunner, streams_max: int) -> Status:
    """Serve a follower's relayed host streams until the last one ends.

    A stream opened while the call is closing fails as if the leader were unreachable.

    Args:
        call: The follower's Relay call.
        find_runner: Maps a cluster ID and a stream's first hello to a runner or a rejection.
        streams_max: Maximum concurrent streams in the call.

    Returns:
        The call's final status.
    """
    relayed = _RelayedHosts(find_runner, streams_max)
    try:
        writing = relayed.writer.run(call.write, is_over=lambda: not relayed.links)
        return await wait_first_status(relayed.read(call), writing, relayed.writer.full())
    finally:
        relayed.close()


class _RelayedHosts:
    """The leader's state for one relay call."""

    def __init__(self, find_runner: FindRunner, streams_max: int) -> None:
        self.writer = _Writer()
        self.links: dict[int, _RelayedLink] = {}
        self._find_runner = find_runner
        self._streams_max = streams_max
        self._newest = 0

    async def read(self, call: ServerCall) -> Status:
        """Dispatch incoming parts to their streams."""
        payload = await read_first_message(call)
        while payload is not None:
            for part in _parse_parts(payload).parts:
                link = self.links.get(part.stream)
                if link is not None:
                    link.take(part)
                elif part.stream > self._newest and not part.code:  # lower numbers are already closed
                    self._newest = part.stream
                    await self._open(part)
            if not self.links:  # the follower leaves the call open if each side has ended one of its last two streams
                self.writer.wake()
            payload = await call.read()
        return OK

    async def _open(self, part: relays_pb2.Part) -> None:
        message = _parse_relayed(part.message)
        if message is None or not message.message.HasField("hello"):
            rejection = Status(Code.INVALID_ARGUMENT, "the first relayed message is not a hello")
        elif len(self.links) >= self._streams_max:
            text = f"the leader has reached its limit of {len(self.links)} streams per relay"
            rejection = Status(Code.RESOURCE_EXHAUSTED, text)
        else:
            runner = await self._find_runner(message.cluster_id, message.message.hello)
            if isinstance(runner, LeaderRunner):
                link = self.links[part.stream] = _RelayedLink(self, part.stream, runner)
                link.take(part)
                return
            rejection = runner
        self.writer.post(relays_pb2.Part(stream=part.stream, code=rejection.code, text=rejection.text))

    def close(self) -> None:
        """Disconnect all of this relay's hosts."""
        self.writer.close()
        for link in list(self.links.values()):
            link.runner.disconnected(link.stream_id)


class _RelayedLink:
    """The leader's `Link` to one host of a relay."""

    def __init__(self, hosts: _RelayedHosts, number: int, runner: LeaderRunner) -> None:
        self._hosts = hosts
        self._number = number
        self.runner = runner
        self.stream_id = runner.open(self)

    def take(self, part: relays_pb2.Part) -> None:
        """Deliver a host message or end-of-stream marker to the runner."""
        if part.code:
            del self._hosts.links[self._number]
            self.runner.disconnected(self.stream_id)
        elif part.repeated:
            self.runner.repeat_renewal(self.stream_id, part.repeated, part.load)
        elif part.flush:
            self.runner.flush(self.stream_id)
        else:
            message = _parse_relayed(part.message)
            if message is None:
                text = f"malformed message: {len(part.message)} bytes are not a valid RelayedMessage"
                self.end(Status(Code.INVALID_ARGUMENT, text))
                return
            self.runner.receive(self.stream_id, message.message, by_relay=message.repeated_by_relay)

    def confirm_flush(self) -> None:
        self._hosts.writer.post(relays_pb2.Part(stream=self._number, flush=True))

    def send(self, payload: bytes) -> None:
        self._hosts.writer.post(relays_pb2.Part(stream=self._number, message=payload))

    def repeat_reply(self, number: int) -> None:
        self._hosts.writer.post(relays_pb2.Part(stream=self._number, repeated=number))

    def end(self, status: Status) -> None:
        if self._hosts.links.pop(self._number, None) is not None:
            self._hosts.writer.post(relays_pb2.Part(stream=self._number, code=status.code, text=status.text))
            # The runner may be in the middle of an event.
            asyncio.get_running_loop().call_soon(self.runner.disconnected, self.stream_id)


def _parse_relayed(payload: bytes) -> relays_pb2.RelayedMessage | None:
    try:
        return relays_pb2.RelayedMessage.FromString(payload)
    except DecodeError:
        return None
