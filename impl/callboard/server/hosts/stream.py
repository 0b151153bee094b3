"""Holds the streams of the native hosts that are connected to this replica, and passes their messages to the leader.

A host's stream stays open while leaders change. Its messages go to the leader's runner, in this process (`LocalRoute`)
or in another one (`RelayedRoute`). When a route ends because its replica stopped leading, this replica finds the next
leader and repeats the host's newest hello there. It does so only for open streams, and marks the hello as relayed: such
a hello lets no host join.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeAlias

from google.protobuf.message import DecodeError

from callboard.protos.generated import host_pb2, relays_pb2
from callboard.server.failing_work import OUTAGE_S
from callboard.server.hosts.driver import LeaderRunner
from callboard.server.hosts.outbox import Outbox
from callboard.server.hosts.relay import Relay, wait_first_status
from callboard.server.logs import get_logger
from callboard.transport import OK, Code, ServerCall, Status
from callboard.util.changes import ChangeNotifier
from callboard.util.futures import TimeLimit, await_shielded
from callboard.util.log_throttle import LogThrottle

log = get_logger(__name__)

RELAY_READS = (b"\x0a", b"\x12")
"""First bytes of welcomes and tables (fields 1 and 2): what a relay must know to repeat a hello well."""
REPLY = b"\x1a"
"""The first byte of answers to renewals (field 3)."""
GONE_ELSEWHERE = Code.UNAVAILABLE
"""Status with which a replica that stopped leading ends the routes to it: look for the next leader."""


def make_malformed_status(payload: bytes) -> Status:
    """How a stream ends whose bytes are no message."""
    return Status(Code.INVALID_ARGUMENT, f"malformed message: {len(payload)} bytes are no HostMessage")


class HostSender:
    """Passes the leader's messages to a host until the route ends. The runner's `Link` to the host."""

    def __init__(self, host_stream: HostStream) -> None:
        self._host_stream = host_stream
        self._status: asyncio.Future[Status] = asyncio.get_running_loop().create_future()
        self._reply = b""
        self.used = False
        """Whether the leader sent anything."""

    def send(self, payload: bytes) -> None:
        if not self._status.done():
            self.used = True
            if payload[:1] == REPLY:
                self._reply = payload
            self._host_stream.deliver(payload)

    def repeat_reply(self, number: int) -> None:
        if not self._status.done():
            message = host_pb2.ServerMessage.FromString(self._reply)
            message.reply.number = number
            self._host_stream.deliver(message.SerializeToString())

    def end(self, status: Status) -> None:
        if not self._status.done():
            self._status.set_result(status)

    async def ended(self) -> Status:
        """The status with which the route ended. Cancel-safe."""
        return await await_shielded(self._status)


class LocalRoute:
    """Passes messages to the leader in this process."""

    def __init__(self, runner: LeaderRunner, to_host: HostSender) -> None:
        self._runner = runner
        self._stream_id = runner.open(to_host)

    def send(self, message: host_pb2.HostMessage, *, by_relay: bool) -> None:
        """Pass a message of the host on. Raises ValueError for one that is malformed."""
        self._runner.receive(self._stream_id, message, by_relay=by_relay)

    def repeat_renewal(self, number: int, load: host_pb2.Load) -> None:
        """Pass on a renewal that differs from the host's last one only in number and load."""
        self._runner.repeat_renewal(self._stream_id, number, load)

    def leader_changed(self, leader: str) -> None:
        """The runner ends its streams itself when this replica stops leading."""

    def close(self) -> None:
        self._runner.disconnected(self._stream_id)


class RelayedRoute:
    """Relays messages to the leader in another process. `gather_s`: how long a repeated renewal may wait for further
    ones."""

    def __init__(self, relay: Relay, cluster_id: str, leader: str, to_host: HostSender, gather_s: float) -> None:
        self._cluster_id = cluster_id
        self._relay = relay
        self._leader = leader
        self._to_host = to_host
        self._gather_s = gather_s
        self._number = 0

    def send(self, message: host_pb2.HostMessage, *, by_relay: bool) -> None:
        self._number = self._number or self._relay.open(self._to_host)
        relayed = relays_pb2.RelayedMessage(message=message, repeated_by_relay=by_relay)
        if message.HasField("hello"):
            relayed.cluster_id = self._cluster_id
        self._relay.send(self._number, self._to_host, relayed)

    def repeat_renewal(self, number: int, load: host_pb2.Load) -> None:
        self._relay.repeat_renewal(self._number, self._to_host, number, load, self._gather_s)

    def leader_changed(self, leader: str) -> None:
        """End this route if it leads to another replica, which may be frozen and never end it itself."""
        if leader != self._leader:
            self._to_host.end(Status(GONE_ELSEWHERE, f"{leader} leads, and {self._leader} no longer does"))

    def close(self) -> None:
        self._relay.end(self._number, self._to_host)


LeaderRoute: TypeAlias = LocalRoute | RelayedRoute
"""How a host's messages reach the leader. The leader's answers go to the route's `HostSender`."""


class LeaderContact:
    """Logs why hosts that connect to this replica do not reach the leader, if that lasts."""

    def __init__(self) -> None:
        # An election is over sooner.
        self._throttle = LogThrottle(2)
        self._relaying = LogThrottle(OUTAGE_S)
        self._reason = ""
        self.address = ""
        """Where this replica dialled the leader last; empty if it knew no other leader than itself."""

    def record_failure(self, reason: str, *, passing: bool = True) -> None:
        """Note that a host's stream got no route to the leader. `passing`: the next attempt may succeed."""
        now_s = asyncio.get_running_loop().time()
        if self.address:
            self._reason = reason = f"{reason} (the leader advertises {self.address})"
            self._relaying.record_failure(now_s)
        if self._throttle.record_failure(now_s, passing=passing):
            log.warning("hosts that connect to this replica do not reach the leader", reason=reason)

    def list_persistent(self) -> list[str]:
        """Return a line for operators if this replica cannot reach a leader that it knows."""
        is_lasting = self.address and self._relaying.is_persistent(asyncio.get_running_loop().time())
        return [f"relaying hosts to the leader: {self._reason}"] if is_lasting else []

    def record_success(self) -> None:
        """Note that the leader answered a host."""
        self._relaying.record_success()
        if self._throttle.record_success():
            log.info("hosts that connect to this replica reach the leader now")


class HostStream:
    """One host's stream, from its hello to its end."""

    def __init__(self, call: ServerCall, waiting_max: int, contact: LeaderContact, changes: ChangeNotifier) -> None:
        self._leader_changes = changes
        self._call = call
        self._contact = contact
        self._ended: asyncio.Future[Status] = asyncio.get_running_loop().create_future()
        self._outbox = Outbox(call, waiting_max, self._ended)
        self._hello: host_pb2.Hello | None = None
        self._route: LeaderRoute | None = None
        self._attached = 0
        """How many routes to leaders this stream has had."""
        self._renewal: host_pb2.Renewal | None = None
        """The last renewal that the host sent over this route."""
        self._digests: dict[int, bytes] = {}
        """The digests of the newest tables that this stream passed on, by version."""

    @property
    def host(self) -> tuple[str, str]:
        """Namespace and name of the host; empty before its hello."""
        return ("", "") if self._hello is None else (self._hello.namespace, self._hello.name)

    @property
    def is_of_leader(self) -> bool:
        """Whether the host is connected to the leader itself."""
        return isinstance(self._route, LocalRoute)

    def end(self, status: Status) -> None:
        """End the host's stream; the first call decides."""
        if not self._ended.done():
            self._ended.set_result(status)

    def leader_changed(self, leader: str) -> None:
        """End the route if it leads to another replica than `leader`, which leads now."""
        if self._route is not None:
            self._route.leader_changed(leader)

    async def serve(
        self,
        hello: host_pb2.Hello,
        check: Callable[[host_pb2.Hello], Status | None],
        attach: Callable[[host_pb2.Hello, HostSender], Awaitable[LeaderRoute | Status]],
    ) -> Status:
        """Relay until one side ends. `check` refuses later hellos; `attach` finds the route to the leader or waits."""
        self._hello = hello

        async def ended() -> Status:
            return await self._ended

        try:
            return await wait_first_status(ended(), self._relay(attach), self._read(check))
        finally:
            await self._outbox.close()

    async def _relay(self, attach: Callable[[host_pb2.Hello, HostSender], Awaitable[LeaderRoute | Status]]) -> Status:
        pause_s = 0.0125  # quadrupled before the first pause
        while True:
            assert self._hello is not None
            to_host = HostSender(self)
            route = await attach(self._hello, to_host)
            if isinstance(route, Status):
                return route
            self._route, self._renewal = route, None
            self._attached += 1
            try:
                hello = host_pb2.HostMessage(hello=self._hello)
                route.send(hello, by_relay=self._attached > 1)
                status = await to_host.ended()
            except ValueError as error:
                return Status(Code.INVALID_ARGUMENT, str(error))
            finally:
                self._route = None
                route.close()
            if status.code != GONE_ELSEWHERE:
                with suppress(TimeoutError):  # what the leader sent before it ended the route
                    async with TimeLimit(1):
                        await self._outbox.flush()
                return status
            log.debug("the route to the leader ended", reason=status.text)
            self._contact.record_failure(status.text)
            pause_s = 0.05 if to_host.used else min(4 * pause_s, 1)
            await self._leader_changes.wait(pause_s)

    def deliver(self, payload: bytes) -> None:
        """Pass a message of the leader on to the host. A host that reads too slowly loses its stream."""
        self._contact.record_success()
        if payload[:1] in RELAY_READS:
            message = host_pb2.ServerMessage.FromString(payload)
            if message.HasField("welcome") and self._hello is not None:
                self._hello.incarnation = message.welcome.incarnation
            elif message.HasField("table"):
                self._digests[message.table.to_version] = message.table.digest
                while len(self._digests) > 64:
                    self._digests.pop(next(iter(self._digests)))
        try:
            self._outbox.put(payload)
        except asyncio.QueueFull:
            text = f"more than {self._outbox.waiting_max} messages wait for this stream"
            self.end(Status(Code.RESOURCE_EXHAUSTED, text))

    async def _read(self, check: Callable[[host_pb2.Hello], Status | None]) -> Status:
        while True:
            payload = await self._call.read()
            if payload is None:
                return OK
            try:
                message = host_pb2.HostMessage.FromString(payload)
            except DecodeError:
                return make_malformed_status(payload)
            if message.HasField("hello"):
                rejection = check(message.hello) or self._check_same_host(message.hello)
                if rejection is not None:
                    return rejection
                self._hello = message.hello
            elif message.HasField("renewal") and self._repeated(message.renewal):
                continue
            if self._route is not None:  # between two leaders messages are lost; the host repeats them
                try:
                    self._route.send(message, by_relay=False)
                except ValueError as error:
                    return Status(Code.INVALID_ARGUMENT, str(error))

    def _repeated(self, renewal: host_pb2.Renewal) -> bool:
        """If a renewal differs from the last one only in number and load, pass on only these. Returns whether so."""
        last, self._renewal = self._renewal, renewal
        if last is not None and self._route is not None and not renewal.load.moved:
            expected = host_pb2.Renewal()
            expected.CopyFrom(last)
            expected.number, expected.base_number = renewal.number, last.number
            expected.load.CopyFrom(renewal.load)
            if expected == renewal:
                self._route.repeat_renewal(renewal.number, renewal.load)
                return True
        if self._hello is not None and self._hello.have_version != renewal.version:
            # The next leader gets this hello, and sends what has changed since the table that it names.
            self._hello.have_version = renewal.version
            self._hello.have_digest = self._digests.get(renewal.version, b"")
        return False

    def _check_same_host(self, hello: host_pb2.Hello) -> Status | None:
        """Refuse a hello of another host or namespace than the stream's first one. Leaders check this too, but each
        sees only a part of the stream."""
        for what in ("namespace", "name"):
            before, now = getattr(self._hello, what), getattr(hello, what)
            if now != before:
                return Status(Code.INVALID_ARGUMENT, f"host {what} changed from {before} to {now} on one stream")
        return None
