"""The I/O layer of a simulated sidecar: feeds stream and timer events to its state machine."""

import asyncio
from contextlib import suppress
from functools import lru_cache

from attrs import field, frozen

from callboard.server.dapr.generated.placement_pb2 import Host, HostOperation
from callboard.transport import Channel, Code, StatusError, StreamCall, Transport
from callboard.transport.grpc_transport import GrpcTransport
from harness.dapr.checks import OrderChecker
from harness.dapr.events import (
    CancelTimer,
    CloseSend,
    Dial,
    Effect,
    Event,
    OpenFailed,
    OrderReceived,
    Report,
    Send,
    SetTimer,
    ShutdownAsked,
    SidecarSpec,
    Started,
    StreamEnded,
    StreamOpened,
    TimerFired,
    TypesChanged,
)
from harness.dapr.protocol import Connection, SidecarProtocol
from harness.dapr.tables import BadOrder, read_order

METHOD = "/dapr.proto.placement.v1.Placement/ReportDaprStatus"
API_LEVEL = 20
MESSAGE_BYTES = 4 * 1024 * 1024
"""gRPC's default limit, which daprd does not override."""


@lru_cache(maxsize=4096)
def _encode_full_host(spec: SidecarSpec, operation: str) -> bytes:
    return Host(
        name=spec.name,
        id=spec.app_id,
        namespace=spec.namespace,
        entities=spec.actor_types,
        api_level=API_LEVEL,
        operation=HostOperation.Value(operation),
    ).SerializeToString()


def encode(report: Report) -> bytes:
    """Encode a message to the server. Acknowledgements omit the host name and actor types."""
    if report.host is not None:
        return _encode_full_host(report.host, report.operation)
    return Host(
        id=report.app_id,
        namespace=report.namespace,
        operation=HostOperation.Value(report.operation),
        version=report.version,
    ).SerializeToString()


@frozen
class Connector:
    """Opens each placement stream on its own connection, as separate processes would."""

    addresses: tuple[str, ...]
    transport: Transport = field(factory=GrpcTransport)

    def open(self, index: int) -> tuple[StreamCall, Channel]:
        """Return a stream to the address at `index`, and its channel, which the caller must close."""
        channel = self.transport.dial(self.addresses[index], message_bytes=MESSAGE_BYTES)
        return channel.stream(METHOD), channel


def _is_open_failure(error: StatusError) -> bool:
    """Return whether the error is a connection failure, as opposed to a rejection by a server."""
    return error.code == Code.UNAVAILABLE and ("onnect" in error.text or "socket" in error.text.lower())


class Sidecar:
    """A simulated sidecar on real connections, for use within one event loop.

    `protocol` exposes its state, and `checks` validates every order.
    """

    def __init__(self, protocol: SidecarProtocol, connector: Connector, checks: OrderChecker) -> None:
        self.protocol = protocol
        self._connector = connector
        self._checks = checks
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._outbox: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._task: asyncio.Task[None] | None = None
        self._killed = False

    @property
    def name(self) -> str:
        """The sidecar's name on the hash ring."""
        return self.protocol.spec.name

    def start(self) -> None:
        """Start connecting."""
        self._feed(Started())

    def change_types(self, *actor_types: str) -> None:
        """Replace the actor types that the application hosts."""
        self._feed(TypesChanged(actor_types))

    async def stop(self, *, deadline_s: float = 10.0) -> None:
        """Simulate SIGTERM: half-close the stream and wait for the server to end it.

        Raises:
            TimeoutError: The stream was still open after `deadline_s`. The sidecar is killed.
        """
        task = self._task
        self._feed(ShutdownAsked())
        try:
            if self.protocol.connection is Connection.CLOSING and task is not None:
                await asyncio.wait_for(asyncio.shield(task), deadline_s)
        except TimeoutError:
            raise TimeoutError(
                f"{self.name}: the server kept the stream open {deadline_s} s after half-close"
            ) from None
        finally:
            await self.kill()

    async def kill(self) -> None:
        """Simulate SIGKILL: drop the connection without a final message."""
        self._killed = True
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    def _feed(self, event: Event) -> None:
        if self._killed:
            return
        for effect in self.protocol.handle(event, asyncio.get_running_loop().time()):
            self._perform(effect)

    def _perform(self, effect: Effect) -> None:
        loop = asyncio.get_running_loop()
        match effect:
            case Dial(attempt, index, after_s):
                self._outbox = asyncio.Queue()
                self._task = asyncio.create_task(self._run_stream(attempt, index, after_s, self._outbox))
            case Send(report):
                self._outbox.put_nowait(encode(report))
            case CloseSend():
                self._outbox.put_nowait(None)
            case SetTimer(timer, at):
                self._cancel(timer)
                self._timers[timer] = loop.call_at(at, self._fire, timer)
            case CancelTimer(timer):
                self._cancel(timer)

    def _cancel(self, timer: str) -> None:
        handle = self._timers.pop(timer, None)
        if handle is not None:
            handle.cancel()

    def _fire(self, timer: str) -> None:
        self._timers.pop(timer, None)
        self._feed(TimerFired(timer))

    async def _run_stream(self, attempt: int, index: int, after_s: float, outbox: asyncio.Queue[bytes | None]) -> None:
        if after_s > 0:
            await asyncio.sleep(after_s)
        stream, channel = self._connector.open(index)
        writer = asyncio.create_task(_write(stream, outbox))
        event: Event = StreamEnded(attempt)
        try:
            self._feed(StreamOpened(attempt))
            event = await self._read(stream, attempt)
        finally:
            writer.cancel()
            stream.close()
            await channel.close()
        self._feed(event)

    async def _read(self, stream: StreamCall, attempt: int) -> Event:
        """Feed every order; return the event that describes the end of the stream."""
        try:
            while True:
                message = await stream.read()
                if message is None:
                    return StreamEnded(attempt)
                order = read_order(message)
                self._checks.on_order(self.protocol.spec, attempt, order)
                self._feed(OrderReceived(attempt, order))
        except BadOrder:
            return StreamEnded(attempt)
        except StatusError as error:
            failed = not self.protocol.served and _is_open_failure(error)
            return OpenFailed(attempt) if failed else StreamEnded(attempt)


async def _write(stream: StreamCall, outbox: asyncio.Queue[bytes | None]) -> None:
    """Send queued messages in order. The reader reports stream errors."""
    with suppress(StatusError):
        while (message := await outbox.get()) is not None:
            await stream.write(message)
        await stream.end_writing()
