"""Replicas that act like a healthy cluster, until a case changes their attributes or sends its own messages.

Real leaders rarely produce the decisive timing. A case reports a violation only if the order of messages and one-sided
time bounds prove it.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any

from attrs import Factory, define, evolve
from google.protobuf.message import DecodeError, Message

from callboard.core.hosts.messages import ITEMS_MAX, HeldSpan, Renewal, SlotRun
from callboard.core.hosts.tables import diff
from callboard.core.state.feature_levels import KNOWN_FEATURE_LEVEL
from callboard.core.state.slot_records import SlotTable
from callboard.core.state.table_view import HostEntry, empty_view, make_view
from callboard.protos import convert
from callboard.protos.generated import host_pb2 as pb
from callboard.transport import Code, ServerCall, Service, Status, StatusError
from harness.hostcheck.safety import Grant, Incarnation, Violation, forbid

NAMESPACE, ACTOR_TYPE = "conformance", "Sleeper"
PEER = HostEntry(1, "peer", "127.0.0.1:1", (("zone", "b"),))
"""Another member, which exists only in the tables."""
UNAVAILABLE = Status(Code.UNAVAILABLE)
MESSAGES_MAX = 5000
"""For each case. A correct host sends a few hundred at most."""


@define(eq=False)
class Session:
    """One stream from the host."""

    address: str = ""
    hellos: int = 0
    host: Incarnation | None = None
    parts: list[Renewal] = Factory(list)
    outbox: asyncio.Queue[pb.ServerMessage | Status] = Factory(asyncio.Queue)


class Leader:
    """The scripted cluster. It passes each message to `log`, and each fault of the host to `fail`."""

    def __init__(
        self, settings: pb.Settings, log: Callable[[str, Message | str], None], fail: Callable[[Exception], None]
    ) -> None:
        self.settings, self._log, self._fail = settings, log, fail
        self.cluster_id, self.epoch, self.fence, self.view = "first", 5, 100, empty_view(4)
        self.actor_type = ACTOR_TYPE
        """The one type in the tables. A case may change it before the host joins."""
        self.session, self.host = Session(), Incarnation(PEER.incarnation, pb.Hello())
        self.incarnations: dict[str, Incarnation] = {}
        self.offers: dict[int, Grant] = {}
        """The grants that replies repeat until the host reports them, by slot."""
        self.replies = self.raises_fences = True
        """Whether the leader answers renewals, and their `requests`."""
        self.lose_deregistration: Callable[[Session], None] | None = None
        """What to do, once, instead of confirming a deregistration on the incarnation's own stream."""
        self.reply_fields: dict[str, Any] = {}
        self.ignores: Callable[[Session], bool] = lambda _session: False
        self.foreign: set[str] = set()
        """The addresses at which another cluster responds."""
        self.dialed: list[Session] = []
        self.table_requests = self._messages = 0
        self.joined_s = 0.0

    def send(self, session: Session | None = None, /, **fields: Any) -> None:
        """Send a ServerMessage, by default on the newest stream."""
        message = pb.ServerMessage(**fields)
        self._log("leader", message)
        (session or self.session).outbox.put_nowait(message)

    def disconnect(self, session: Session | None = None, status: Status = UNAVAILABLE) -> None:
        """End a stream, by default the newest."""
        self._log("leader", f"ends the stream with {status.code} {status.reason or ''} {','.join(status.addresses)}")
        (session or self.session).outbox.put_nowait(evolve(status, text="ended by the conformance suite"))

    def _address(self, fields: dict[str, Any]) -> dict[str, Any]:
        return {"incarnation": self.host.number, "epoch": self.epoch} | fields

    def welcome(self, **changes: Any) -> None:
        """Send a welcome."""
        fields = {"policy": "exclusive", "slot_bits": self.view.slot_bits, "cluster_id": self.cluster_id}
        fields |= {"settings": self.settings, "feature_level": KNOWN_FEATURE_LEVEL}
        self.send(welcome=self._address(fields | changes))

    def reply(self, number: int = 0, **changes: Any) -> None:
        """Answer a renewal, by default the latest."""
        host, number = self.host, number or self.host.renewals[-1].number
        held = {evolve(span, first=slot, count=1) for slot, span in host.held.items()}
        grants = _encode(each.span for each in self.offers.values() if each.span not in held)
        fields = {"number": number, "version": self.view.version, "holding_known": host.known_number >= number}
        reply = pb.RenewalReply(**self._address(fields | {"grants": grants} | self.reply_fields | changes))
        if (reply.incarnation, reply.epoch) == (host.number, self.epoch):
            host.extend_lease(number, self.settings)
        self.send(reply=reply)

    def send_gone(self, host: Incarnation, session: Session | None = None) -> None:
        """Tell an incarnation of its removal."""
        gone = pb.Gone(
            incarnation=host.number, replaced=host.is_replaced, awaits_deregistration=not host.deregistrations
        )
        self.send(session, gone=gone)

    def make_span(self, slot: int, **changes: Any) -> HeldSpan:
        """Return a grant with a new token. Unless it comes from `grant`, the host must not accept it."""
        self.fence += 1
        since = self.view.tables[self.actor_type].since[slot]
        return evolve(HeldSpan(self.actor_type, slot, 1, since, self.fence), **changes)

    def push(self, *spans: HeldSpan, **changes: Any) -> None:
        """Send a Grants message."""
        self.send(grants=self._address({"grants": _encode(spans)} | changes))

    def grant(self, *slots: int, **changes: Any) -> None:
        """Grant slots with one new token, from the next reply on."""
        fence = self.fence + 1
        for slot in slots:
            self.offers[slot] = self.host.grants[slot, fence] = Grant(self.make_span(slot, fence=fence, **changes))

    def commit(self, *slots: int, owner: int = PEER.incarnation) -> pb.TableDelta:
        """Create a table that moves these slots, and return its delta without sending it."""
        before, version, hello = self.view, self.view.version + 2, self.host.hello  # versions may skip numbers
        blank = (0,) * (1 << before.slot_bits)
        table = before.tables.get(self.actor_type, SlotTable(blank, blank))
        owners, since = list(table.owners), list(table.since)
        for slot in slots:
            owners[slot], since[slot] = owner, version
            if grant := self.offers.pop(slot, None):
                grant.moved_at = version
        own = HostEntry(self.host.number, hello.name, hello.host.address, tuple(sorted(hello.host.labels.items())))
        hosts = {each.incarnation: each for each in ([PEER] if self.host.is_removed else [PEER, own])}
        self.view = make_view(
            version, before.slot_bits, hosts, {self.actor_type: SlotTable(tuple(owners), tuple(since))}
        )
        return convert.encode_delta(diff(before, self.view))

    def snapshot(self) -> pb.TableDelta:
        """Return the whole table."""
        return convert.encode_delta(diff(None, self.view))

    def build_service(self, address: str) -> Service:
        """Return the replica at this address."""

        async def await_quorum(_request: bytes, _call: ServerCall) -> bytes:
            if self.ignores(Session(address)):
                raise StatusError(Code.UNAVAILABLE, "no quorum")
            return b""

        streams = {"Session": partial(self._serve, address)}
        return Service("callboard.host.v1.Placement", {"AwaitQuorum": await_quorum}, streams)

    async def _serve(self, address: str, call: ServerCall) -> Status:
        session = Session(address)
        reading = asyncio.ensure_future(self._read(session, call))
        try:
            while not isinstance(message := await session.outbox.get(), Status):
                with suppress(StatusError):  # the host has closed the stream, but its last messages may be unread
                    await call.write(message.SerializeToString())
            return message
        finally:
            reading.cancel()

    async def _read(self, session: Session, call: ServerCall) -> None:
        self._log("host", f"dials {session.address}")
        try:
            while (payload := await call.read()) is not None:
                self._handle(session, pb.HostMessage.FromString(payload))
        except (Violation, DecodeError, ValueError) as error:
            self._fail(error)
        session.outbox.put_nowait(Status(Code.OK))

    def _handle(self, session: Session, message: pb.HostMessage) -> None:
        self._log("host", message)
        kind = message.WhichOneof("message")
        self._messages += 1
        session.hellos += kind == "hello"
        if self._messages > MESSAGES_MAX:
            raise ValueError(f"more than {MESSAGES_MAX} messages in one case")
        if not session.hellos:
            raise ValueError("a stream must begin with a hello")
        if session not in self.dialed:
            self.dialed.append(session)
        if self.ignores(session):
            return
        if kind == "hello":
            self._on_hello(session, message.hello)
        elif kind == "deregistration":
            self._on_deregistration(session, message.deregistration)
        elif session is self.session and kind == "table_request":
            self.table_requests += 1
            self.send(table=self.snapshot())
        elif session is self.session and kind is not None:
            self._on_renewal(convert.decode_renewal(convert.get_renewal(message)), is_part=kind == "renewal_part")

    def _on_hello(self, session: Session, hello: pb.Hello) -> None:
        convert.decode_hello(hello)
        if (hello.namespace, hello.policy) != (NAMESPACE, "exclusive") or ACTOR_TYPE not in hello.host.actor_types:
            raise ValueError(f"a hello needs namespace {NAMESPACE}, policy exclusive and actor type {ACTOR_TYPE}")
        if not (hello.name and hello.process and hello.host.weight):
            raise ValueError("a hello needs a name, a process token and a weight")
        host = self.incarnations.get(hello.process)
        if host and hello.connection < host.hello.connection:
            return  # a newer stream has overtaken this one
        known = {"first", self.cluster_id} | (set() if self.host.renewals else {""})
        forbid(hello.cluster_id not in known, f"a hello has cluster ID {hello.cluster_id!r}, not 'first' (Adopt)")
        cluster_id = "foreign" if session.address in self.foreign else self.cluster_id
        if hello.cluster_id not in {"", cluster_id}:
            self.send(session, cluster_id=cluster_id)
            self.disconnect(session, Status(Code.ABORTED))
            return
        if host is None:
            forbid(hello.incarnation, f"incarnation {hello.incarnation} has changed its process token (Start)")
            self.host.is_removed, self.host.ended_s = True, min(self.host.ended_s, monotonic())
            host = self.host = self.incarnations[hello.process] = Incarnation(self.host.number + 1, hello)
            self.commit(*range(1 << self.view.slot_bits), owner=host.number)
            self.joined_s = monotonic()
        else:
            is_same = (hello.incarnation, hello.cluster_id) == (host.number, host.hello.cluster_id or "first")
            forbid(host.renewals and not is_same, "a new incarnation reuses a process token (Start)")
            is_reused = session.host is not host and hello.connection == host.hello.connection
            forbid(is_reused, f"two streams have connection number {hello.connection} (Start)")
        host.hello, session.host = hello, host
        if host.is_removed:
            self.send_gone(host, session)
        else:
            self.session = session
            self.welcome()
            self.send(table=self.snapshot())

    def _on_renewal(self, renewal: Renewal, *, is_part: bool) -> None:
        host, parts = self.host, self.session.parts
        if (renewal.incarnation, renewal.connection) != (host.number, host.hello.connection):
            raise ValueError(f"a renewal needs incarnation {host.number} and connection {host.hello.connection}")
        spans: list[HeldSpan | SlotRun] = [*renewal.taken, *renewal.dropped, *renewal.requests]
        if any(
            each.actor_type != self.actor_type or each.first + each.count > 1 << self.view.slot_bits for each in spans
        ):
            raise ValueError("a renewal names a slot that does not exist")
        if renewal.parts_before != len(parts) or (not is_part and (parts or renewal.parts_after)):
            raise ValueError("the parts of a report must be consecutive `renewal_part`s")
        items = max(len(renewal.taken) + len(renewal.dropped), len(renewal.requests))
        forbid(items > ITEMS_MAX, f"one message reports or requests {items} spans (RepeatReports)")
        forbid(renewal.version > self.view.version, f"the host reports the invalid table {renewal.version} (Install)")
        parts.append(renewal)
        if renewal.parts_after:
            return
        self.session.parts = []
        host.check_report(parts)
        if self.replies and not host.is_removed:
            wanted = {
                evolve(each, first=each.first + i, count=1) for each in renewal.requests for i in range(each.count)
            }
            if self.raises_fences:
                self.grant(*[slot for slot, grant in self.offers.items() if grant.span in wanted])
            self.reply()

    def _on_deregistration(self, session: Session, message: pb.Deregistration) -> None:
        host = self.incarnations.get(message.process) if message.process else session.host
        if host is None or host.number != message.incarnation:
            raise ValueError(f"the deregistration of incarnation {message.incarnation} lacks its process token")
        host.is_removed, host.ended_s = True, min(host.ended_s, monotonic())
        if self.lose_deregistration and session.host is host:
            self.lose_deregistration(session)
            self.lose_deregistration = None
        else:
            host.deregistrations += 1
            self.send_gone(host, session)


def _encode(spans: Iterable[HeldSpan]) -> pb.Spans | None:
    """Encode single-slot grants, merging neighbors as a real leader does."""
    merged: list[HeldSpan] = []
    for span in sorted(spans, key=lambda each: each.first):
        if merged and span == evolve(merged[-1], first=merged[-1].first + merged[-1].count, count=1):
            merged[-1] = evolve(merged[-1], count=merged[-1].count + 1)
        else:
            merged.append(span)
    return convert.encode_held(merged)
