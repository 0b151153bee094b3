"""Sends boundary values to real replicas, and checks that their state can still be encoded, decoded and shown.

A random message would fail the first comparison with the cluster's own values. So each message starts out valid, and
repeats what the leader has sent. A step sends it once for each of its fields, and for each number inside a string, with
the boundary value in that place.
"""

import asyncio
import json
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, MutableMapping
from contextlib import contextmanager
from functools import partial
from itertools import count, islice
from typing import Any

from attrs import evolve
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule
from prometheus_client import generate_latest

from callboard.core.hosts.host_events import WelcomeReceived
from callboard.core.state.slot_records import LEASE_MS_MAX, HostNamespace, StoreOwnership, slot_of
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.core.state.store_owners import FAILOVER
from callboard.protos import convert
from callboard.protos.generated import admin_pb2, host_pb2
from callboard.server.console.view import ClusterView
from callboard.server.dapr.generated import placement_pb2
from callboard.server.replica import Replica
from callboard.testing import ActorTestCluster
from callboard.testing.simulated_cluster import ADMIN, REPLICA_PORT
from callboard.transport import Code, StatusError
from harness.simulation.environment.logs import capture_logs
from tests.support.cart import Cart
from tests.support.leader_driver import NAME, SETTINGS, SLOT_BITS

Value = int | str
NUMBERS = (10**30, 2**64 - 1, 2**63, 2**63 - 1, 2**32, 2**32 - 1, LEASE_MS_MAX, 0, -1)
TEXTS = ("", "\U0010ffff" * 255, "x" * 256, "\0\x1b", "²", "9" * 255)
VALUES = st.sampled_from([*NUMBERS, *TEXTS])
RANGES = {
    FieldDescriptor.CPPTYPE_UINT32: (0, 2**32 - 1),
    FieldDescriptor.CPPTYPE_UINT64: (0, 2**64 - 1),
    FieldDescriptor.CPPTYPE_INT64: (-(2**63), 2**63 - 1),
    FieldDescriptor.CPPTYPE_ENUM: (-(2**31), 2**31 - 1),
}
PLACEMENT = "/callboard.host.v1.Placement"
SIDECARS = "/dapr.proto.placement.v1.Placement/ReportDaprStatus"
TYPE = "T"
COMMIT_MS = 3 * SETTINGS.tick_ms


def iter_edits(message: Any, value: Value) -> Iterator[Callable[[], None]]:
    """Yield a function for each place in the message that can take the value. Calling it puts the value there."""
    for field in message.DESCRIPTOR.fields:
        content = getattr(message, field.name)
        if isinstance(content, MutableMapping):
            places = [(partial(content.__setitem__, key), content[key]) for key in sorted(content)]
        elif field.is_repeated:
            places = [(partial(content.__setitem__, index), each) for index, each in enumerate(content)]
        elif field.message_type is None or message.HasField(field.name):
            places = [(partial(setattr, message, field.name), content)]
        else:
            continue
        for put, old in places:
            if isinstance(old, Message):
                yield from iter_edits(old, value)
            else:
                yield from (partial(put, new) for new in _list_replacements(field, old, value))


def _list_replacements(field: FieldDescriptor, old: object, value: Value) -> list[Value]:
    if isinstance(value, str):
        return [value] if isinstance(old, str) else []
    if isinstance(old, str):
        spans = [found.span() for found in re.finditer(r"\b\d+\b", old)]
        numbers = (value, value + 2**64)  # unlike a field, a string can hold more than 64 bits
        return [f"{old[:start]}{number}{old[end:]}" for start, end in spans for number in numbers]
    if field.cpp_type not in RANGES:
        return []
    lowest, highest = RANGES[field.cpp_type]
    return [max(lowest, min(value, highest))]


@contextmanager
def allow_rejection() -> Iterator[None]:
    """Ignore a status that the replica chose, as opposed to one that an exception caused."""
    try:
        yield
    except StatusError as error:
        if error.code in {Code.UNKNOWN, Code.INTERNAL}:
            raise


class HostileMachine(RuleBasedStateMachine):
    """No value from a host, a sidecar or an operator breaks a snapshot, a message or a view."""

    def __init__(self) -> None:
        super().__init__()
        self.exercised = Counter[str]()
        self.errors: list[str] = []
        self.policy = ""
        self.records = [StoreOwnership()]
        """The ownership records in the leaders' welcomes, oldest first."""
        self.streams: dict[str, tuple[Any, asyncio.Task[None]]] = {}
        """By the sender's name: the stream, and the task that reads it."""
        self.hellos: dict[str, host_pb2.Hello] = {}
        self.numbers = count(1)
        self.runner = asyncio.Runner()
        self.cluster = ActorTestCluster([Cart], replicas=2, slot_bits=SLOT_BITS)
        self.runner.run(self.cluster.__aenter__())
        dial = partial(self.cluster.network.transport("tenant").dial, message_bytes=convert.MESSAGE_BYTES_MAX)
        self.channels = {name: dial(f"{name}:{REPLICA_PORT}") for name in self.cluster.replicas}

    # ---- steps

    @initialize(policy=st.sampled_from(["exclusive", "exclusive", "eventual"]), value=VALUES, place=st.integers(0, 20))
    def create_namespace(self, policy: str, value: Value, place: int) -> None:
        """Create the namespace, with a hostile setting if `place` is one and the leader accepts it."""
        self.policy = policy
        timing = convert.to_message(host_pb2.Settings, SETTINGS)
        create = partial(admin_pb2.CreateNamespaceRequest, name=NAME, policy=policy, slot_bits=SLOT_BITS)
        request = create(settings=timing)
        for edit in islice(iter_edits(request, value), place, place + 1):
            edit()
        self.run(self.operate(request))
        self.run(self.operate(create(settings=timing)))
        self.run(self.join("a", self.records[-1]))

    @rule(
        kind=st.sampled_from(["fail over", "join", "update"]), value=VALUES, age=st.integers(1, 2), elect=st.booleans()
    )
    def say_hello(self, kind: str, value: Value, age: int, elect: bool) -> None:
        """Report one of the latest ownership records, as a new process or as a member."""
        found = self.records[-age:][0]

        async def build() -> Message:
            if kind == "join":
                return self.build_hello("a", found)
            hello = self.build_hello("a", evolve(found, owner=f"{found.owner}{FAILOVER}{next(self.numbers)}"))
            if kind == "update":
                hello.incarnation = await self.ensure_member("a")
                hello.process = self.hellos["a"].process
            return hello

        if elect:
            self.run(self.elect())
        self.run(self.sweep(build, partial(self.connect_host, "a"), value))

    @rule(kind=st.sampled_from(["renewal", "table_request", "deregistration"]), value=VALUES)
    def send_as_member(self, kind: str, value: Value) -> None:
        async def build() -> Message:
            incarnation = await self.ensure_member("a")
            await self.ensure_member("b")  # so that host a has slots to release
            if kind == "renewal":
                return host_pb2.HostMessage(renewal=self.build_renewal(incarnation))
            return host_pb2.HostMessage(**dict[str, Any]({kind: {"incarnation": incarnation}}))

        self.run(self.sweep(build, partial(self.write, "a"), value))

    @rule(value=VALUES)
    def report_as_sidecar(self, value: Value) -> None:
        async def build() -> Message:
            name = f"10.0.0.1:{next(self.numbers)}"
            return placement_pb2.Host(name=name, port=1, id="app-1", namespace="dapr", entities=["T-1"])

        self.run(self.sweep(build, self.connect_sidecar, value))

    @rule(kind=st.integers(0, 7), value=VALUES)
    def change_as_operator(self, kind: int, value: Value) -> None:
        async def build() -> Message:
            await self.ensure_member("a")
            await self.ensure_member("b")
            actor: dict[str, Any] = {"namespace": NAME, "actor_type": TYPE, "actor_id": str(next(self.numbers))}
            return (
                admin_pb2.ConfigureNamespaceRequest(namespace=NAME, balance="cpu"),
                admin_pb2.MarkHostRequest(namespace=NAME, host="b", request_id=str(next(self.numbers))),
                admin_pb2.MoveActorRequest(**actor, host="b"),
                admin_pb2.CancelTurnRequest(**actor),
                admin_pb2.RemoveHostRequest(namespace=NAME, host="b"),
                admin_pb2.RecordBackupRequest(),
                admin_pb2.TakeStoreRequest(namespace=NAME, request_id=str(next(self.numbers))),
                admin_pb2.DeleteNamespaceRequest(name="dapr", request_id=str(next(self.numbers))),
            )[kind]

        self.run(self.sweep(build, self.operate, value))

    def teardown(self) -> None:
        with self.runner, capture_logs(lambda *_: None, everything=False):
            self.runner.run(self.close())

    # ---- valid messages

    @property
    def leader(self) -> Replica:
        return self.cluster.replicas[self.cluster.log.leader or ""]

    @property
    def namespace(self) -> HostNamespace:
        return self.leader.state.host_namespaces[NAME]

    def build_hello(self, name: str, found: StoreOwnership) -> host_pb2.Hello:
        host = host_pb2.HostDescription(
            address=f"{name}:1", actor_types=[TYPE], labels={"zone": "1"}, weight=100, store_id="db"
        )
        return host_pb2.Hello(
            protocol_version=convert.PROTOCOL_VERSION,
            namespace=NAME,
            policy=self.policy,
            name=name,
            host=host,
            process=f"p{next(self.numbers)}",
            connection=next(self.numbers),
            store_floor=convert.to_message(host_pb2.StoreOwnership, found),
        )

    def build_renewal(self, incarnation: int) -> host_pb2.Renewal:
        """Return a renewal with every part. It retains an actor, if the host has a slot to release."""
        namespace, version = self.namespace, self.namespace.version.wire
        pending = namespace.grants[TYPE].pending if TYPE in namespace.grants else {}
        owners = namespace.tables[TYPE].owners if TYPE in namespace.tables else ()
        held = [slot for slot, owner in enumerate(owners) if owner == incarnation][:1]
        lost = [slot for slot, givers in pending.items() if incarnation in givers][:1]
        ids = (each for each in map(str, count()) if slot_of(TYPE, each, namespace.slot_bits) in lost)
        actor_id = next(ids) if lost else "1"
        actor = {"actor_type": TYPE, "actor_id": actor_id}
        ones = [1] * len(held)
        spans = {"actor_types": [TYPE], "types": [0] * len(held), "first": held, "count": ones}
        grants = {**spans, "since": [version] * len(held), "fence": [namespace.fence] * len(held)}
        loads = [{"actor_type": TYPE, "total": 2, "slots": held, "loads": ones}]
        parts: dict[str, Any] = {
            "taken": grants,
            "dropped": spans,
            "requests": grants,
            "retained": [{"actor_type": TYPE, "slot": slot, "actor_ids": [actor_id]} for slot in lost],
            "health": {"faults": ["store"], "reached": ["a"], "unreached": ["b"]},
            "load": {
                "moved": [actor],
                "problems": ["1 problem"],
                "keys": [{"actor_type": TYPE}],
                "usage": {"version": version, "keys": loads, "cpu": loads, "hottest": actor},
                "store": {"id": "db", "location": "db:1"},
            },
        }
        connection = self.hellos["a"].connection
        return host_pb2.Renewal(
            number=next(self.numbers), incarnation=incarnation, connection=connection, version=version, **parts
        )

    # ---- sending

    def run(self, step: Coroutine[Any, Any, None]) -> None:
        """Run a step and check its outcome. Replicas log the exceptions that they have no caller for."""

        def listen(_process: str, _level: str, line: str) -> None:
            if "Traceback" in line:
                self.errors.append(line)

        with capture_logs(listen, everything=False):
            self.runner.run(step)
            self.runner.run(self.check())

    async def sweep(
        self, build: Callable[[], Awaitable[Message]], send: Callable[[Any], Awaitable[None]], value: Value
    ) -> None:
        """Send a new message for each place. Check after each, because the next may overwrite its effect."""
        for place in count():
            message = await build()
            edit = next(islice(iter_edits(message, value), place, None), None)
            if edit is None:
                return
            edit()
            await send(message)
            await self.check()
            self.exercised["hostile messages"] += 1

    async def elect(self) -> None:
        successor = next(name for name in self.cluster.replicas if name != self.cluster.log.leader)
        self.cluster.log.elect(successor)
        await self.cluster.until(self.cluster.replicas[successor].leads)

    async def operate(self, request: Message) -> None:
        with allow_rejection():
            await self.cluster.operate(type(request).__name__.removesuffix("Request"), request)

    async def ensure_member(self, name: str) -> int:
        """Rejoin if the host was removed or disconnected. Return its incarnation, or 0 if it cannot join."""
        if name not in self.namespace.members or name not in self.streams or self.streams[name][1].done():
            await self.join(name, self.records[-1])
        member = self.namespace.members.get(name)
        return member.incarnation if member else 0

    async def join(self, name: str, found: StoreOwnership) -> None:
        await self.connect_host(name, self.build_hello(name, found))

    async def connect_host(self, name: str, hello: host_pb2.Hello) -> None:
        """Say hello to the first replica, which relays it after an election."""
        self.hellos[name] = hello
        await self.open(name, "replica-1", f"{PLACEMENT}/Session", self.receive)
        await self.write(name, host_pb2.HostMessage(hello=hello))

    async def connect_sidecar(self, report: Message) -> None:
        await self.open("sidecar", self.leader.group.replica_id, SIDECARS, placement_pb2.PlacementOrder.FromString)
        await self.write("sidecar", report)

    async def open(self, name: str, replica: str, path: str, receive: Callable[[bytes], object]) -> None:
        async def read() -> None:
            with allow_rejection():
                while (payload := await stream.read()) is not None:
                    receive(payload)

        await self.disconnect(name)
        stream = self.channels[replica].stream(path)
        self.streams[name] = stream, asyncio.ensure_future(read())

    async def write(self, name: str, message: Message) -> None:
        with allow_rejection():
            await self.streams[name][0].write(message.SerializeToString())
        await self.cluster.advance(COMMIT_MS)

    def receive(self, payload: bytes) -> None:
        event = convert.decode_host_event(1, host_pb2.ServerMessage.FromString(payload))
        claim = event.welcome.store_floor if isinstance(event, WelcomeReceived) else None
        if claim is not None and claim != self.records[-1]:
            self.records.append(claim)
            self.exercised["claims of stores"] += 1

    async def disconnect(self, name: str) -> None:
        if name in self.streams:
            stream, reading = self.streams.pop(name)
            reading.cancel()
            stream.close()
            await asyncio.wait([reading])

    async def close(self) -> None:
        for name in list(self.streams):
            await self.disconnect(name)
        for channel in self.channels.values():
            await channel.close()
        await self.cluster.__aexit__(None, None, None)

    # ---- the check

    async def check(self) -> None:
        try:
            await self.encode_everything()
        except Exception as error:
            raise AssertionError(f"the state cannot be encoded, decoded or shown: {error!r}") from error
        assert not self.errors, f"a replica failed: {self.errors[0]}"

    async def encode_everything(self) -> None:
        leader = self.leader
        assert decode_state(encode_state(leader.state)) == leader.state
        for _, reading in self.streams.values():
            if reading.done():
                reading.result()
        channel = self.channels[leader.group.replica_id]
        for method in ("Status", "ListMembers", "Handoff"):
            await channel.unary(f"/{ADMIN}/{method}", b"", timeout_ms=1000)
        if NAME in leader.state.host_namespaces:
            watch = channel.stream(f"{PLACEMENT}/Watch")
            request = host_pb2.WatchRequest(namespace=NAME, protocol_version=convert.PROTOCOL_VERSION)
            await watch.write(request.SerializeToString())
            update = host_pb2.WatchUpdate.FromString(await watch.read() or b"")
            watch.close()
            if update.HasField("table"):
                convert.decode_delta(update.table)
        console = ClusterView(leader.group, leader.epochs, leader.engine, leader.system.clock, leader.rejected)
        process = self.cluster.processes[leader.group.replica_id]
        for name in (NAME, "dapr"):
            json.dumps(process.call(console.render, name, TYPE))
        process.call(generate_latest, leader.metrics.registry)


HostileMachine.TestCase.settings = settings(max_examples=settings().max_examples // 5, stateful_step_count=6)
