"""Every streaming method of a replica, with requests that are accepted, rejected, malformed or abandoned."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from functools import partial

from attrs import evolve

from callboard.core.hosts.messages import Hello
from callboard.core.state.slot_records import HostRecord
from callboard.core.state.versions import Policy
from callboard.protos import convert
from callboard.protos.generated import host_pb2, relays_pb2
from callboard.testing.virtual_time import advance
from callboard.transport import StatusError
from tests.support.races.group import Group
from tests.support.races.held import Event
from tests.support.replicas import make_report


def build_requests(namespace: str, version: int = convert.PROTOCOL_VERSION) -> dict[str, bytes]:
    """Return a well-formed first message for each method that has a namespace."""
    hello = convert.encode_hello(Hello(namespace, Policy.EXCLUSIVE, HostRecord("h", "h:1", ("Cart",), process="token")))
    hello.protocol_version, hello.connection = version, 1
    message = host_pb2.HostMessage(hello=hello)
    part = relays_pb2.Part(stream=1, message=relays_pb2.RelayedMessage(message=message).SerializeToString())
    report = make_report("10.0.0.1:50002", "Cart")
    report.namespace = namespace
    return {
        "Session": message.SerializeToString(),
        "Relay": relays_pb2.Parts(parts=[part]).SerializeToString(),
        "Watch": host_pb2.WatchRequest(namespace=namespace, protocol_version=version).SerializeToString(),
        "ReportDaprStatus": report.SerializeToString(),
    }


INVALID = (build_requests("two\nlines"), build_requests("first", version=0))
REQUESTS = (build_requests("first"), build_requests("missing"), *INVALID)


class Streams(Group):
    """A replica serves no invalid request. However a stream ends, it releases its resources and accepts new ones."""

    rule = "NothingLeft"
    host_service = evolve(Group.host_service, streams_max=2)
    held = ("proposal", "read", "r1 reads", "r1 writes")
    pauses_ms = (100,)

    async def begin(self) -> None:
        await super().begin()
        server = self.network.find("r1:50005")[1]
        assert server is not None
        self.paths = {path.rpartition("/")[2]: path for path in server.streams}
        self.clients: list[asyncio.Task[None]] = []

    def events(self) -> Iterator[Event]:
        yield from super().events()
        for method in self.paths:
            valid = [each[method] for each in REQUESTS if method in each]
            for messages in ([], [b""], [b"\xff"], *([each] for each in valid), [*valid[:1], b"\xff"]):
                for replica in self.names:
                    yield method, (replica, messages), partial(self._open, replica, method, messages)
        for number, client in enumerate(self.clients):
            if not client.done():
                yield "cancelled", number, client.cancel

    def _open(self, replica: str, method: str, messages: list[bytes]) -> None:
        self.clients.append(self.start(self._call(replica, method, messages)))

    async def _call(self, replica: str, method: str, messages: list[bytes]) -> None:
        invalid = [b"", b"\xff", *(each.get(method) for each in INVALID)]
        must_reject = method in {"Session", "Watch"} and (not messages or messages[0] in invalid)
        try:
            with closing(self.dial(replica).stream(self.paths[method])) as stream:
                for message in messages:
                    await stream.write(message)
                while (payload := await stream.read()) is not None:
                    is_rejection = method == "Session" and host_pb2.ServerMessage.FromString(payload).HasField("gone")
                    assert is_rejection or not must_reject, f"{method} serves an invalid request"
        except StatusError as error:
            self.require(error.code.name not in {"INTERNAL", "UNKNOWN"}, f"{method} fails with {error}")

    async def reuse(self) -> None:
        for client in self.clients:
            client.cancel()
        await advance(100)
        await self.check_released()
        for replica in self.names:
            for method in ("Watch", "Session"):
                with closing(self.dial(replica).stream(self.paths[method])) as stream:
                    await stream.write(REQUESTS[0][method])
                    assert await stream.read(), f"{replica} no longer serves {method}"
                await advance(100)

    async def end(self) -> None:
        await self.stabilize()
        await super().end()
