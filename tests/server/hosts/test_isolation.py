"""A host's messages are bounded, and cannot close the streams of other hosts or impersonate them."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from callboard.core.hosts import messages
from callboard.core.hosts.host_events import SendRenewal
from callboard.core.hosts.known_hosts import KnownHost
from callboard.core.hosts.messages import HeldSpan, Renewal, RetainedActors, SlotRun, split_renewal
from callboard.core.state.slot_records import slot_of
from callboard.protos import convert
from callboard.protos.generated import admin_pb2, host_pb2
from callboard.server.hosts.driver import LeaderRunner
from callboard.server.hosts.inbox import Inbox
from callboard.server.hosts.limits import WINDOW_MESSAGES, WINDOW_S, parse_host_message
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.transport import Code, StatusError, StreamCall
from tests.support.cart import Cart


class Guest:
    """A member that sends arbitrary renewals, including invalid ones."""

    def __init__(self, stream: StreamCall, incarnation: int) -> None:
        self.stream, self.incarnation, self.number = stream, incarnation, 0

    async def renew(self, **fields: Any) -> None:
        self.number += 1
        header = {"number": self.number, "base_number": self.number - 1, "incarnation": self.incarnation}
        renewal = host_pb2.Renewal(connection=1, **header | fields)
        await self.stream.write(host_pb2.HostMessage(renewal=renewal).SerializeToString())

    async def read_error(self) -> StatusError:
        try:
            async with asyncio.timeout(2):
                while True:
                    await self.stream.read()
        except StatusError as error:
            return error


@asynccontextmanager
async def join(
    cluster: ActorTestCluster, namespace: str = "other", *, relayed: bool = True, name: str = "guest"
) -> AsyncIterator[Guest]:
    replica = next(key for key, each in cluster.replicas.items() if each.leads() != relayed)
    host = host_pb2.HostDescription(address="guest:1", actor_types=["Guest"], weight=1)
    hello = host_pb2.Hello(protocol_version=2, namespace=namespace, policy="exclusive", host=host, connection=1)
    hello.name = hello.process = name
    channel = cluster.network.transport("guest").dial(f"{replica}:50005", message_bytes=1 << 24)
    try:
        stream = channel.stream("/callboard.host.v1.Placement/Session")
        await stream.write(host_pb2.HostMessage(hello=hello).SerializeToString())
        yield Guest(stream, host_pb2.ServerMessage.FromString(await stream.read() or b"").welcome.incarnation)
    finally:
        await channel.close()


def get_runner(cluster: ActorTestCluster, namespace: str) -> LeaderRunner:
    return next(each for each in cluster.replicas.values() if each.leads()).epochs.leader_runners()[namespace]


def count_disconnects(cluster: ActorTestCluster) -> int:
    return sum(host._membership.runner.connection.streams_ended for host in cluster.hosts.values())


VIOLATIONS: dict[str, Callable[[int], dict[str, Any]]] = {
    "the message has 4194": lambda _: {"load": {"problems": ["x" * (4 * 2**20 - 30)]}},
    "load has 600004 bytes": lambda _: {"load": {"problems": ["x" * 600_000]}},
    "renewal.taken.first has 2001 items": lambda _: {"taken": {"first": range(2001)}},
    "renewal.health.faults has 2001 items": lambda _: {"health": {"faults": [""] * 2001}},
    "the message has 300003 items": lambda _: {"retained": [{"actor_ids": [""] * 100_000}] * 3},
    "no actor type Unknown": lambda _: {"retained": [{"actor_type": "Unknown", "actor_ids": ["a"]}]},
    "retained actors have 3000024 bytes": lambda slot: {
        "retained": [{"actor_type": "Guest", "slot": slot, "actor_ids": ["x" * 1_000_000]}]
    },
}


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("relayed", [False, True])
@pytest.mark.parametrize("expected", VIOLATIONS)
async def test_protocol_violation_closes_only_the_offending_stream(expected: str, relayed: bool) -> None:
    async with ActorTestCluster([Cart], hosts=4, replicas=3) as cluster, join(cluster, relayed=relayed) as guest:
        before = count_disconnects(cluster)
        with suppress(StatusError):
            for index in range(3):
                await guest.renew(**VIOLATIONS[expected](index))
        error = await guest.read_error()
        assert (error.code, count_disconnects(cluster)) == (Code.INVALID_ARGUMENT, before)
        assert expected in error.text


@pytest.mark.virtual_time
async def test_host_cannot_report_for_another() -> None:
    async with ActorTestCluster([Cart], replicas=3) as cluster, join(cluster, NAMESPACE) as guest:
        for _ in range(3):  # repeated renewals use a different code path
            await guest.renew(
                incarnation=cluster.hosts["host-1"]._membership.runner.protocol.incarnation, load={"problems": ["x"]}
            )
            await asyncio.sleep(0.15)
            assert get_runner(cluster, NAMESPACE).problems() == []
        await guest.renew(taken=convert.encode_held([HeldSpan("Cart", 0, 64, 1, 1)]))
        assert "slot 0 of Cart belongs to another host" in (await guest.read_error()).text


@pytest.mark.virtual_time
async def test_handoff_lists_a_turn_only_for_its_own_slot() -> None:
    async with ActorTestCluster([Cart]) as cluster, join(cluster, relayed=False) as guest:
        replica = cluster.replicas["replica-1"]
        async with join(cluster, relayed=False, name="taker"):
            namespace = replica.state.host_namespaces["other"]
            lost = namespace.grants["Guest"].pending
            actor_id = next(each for each in map(str, range(100)) if slot_of("Guest", each, 6) in lost)
            await guest.renew(
                version=namespace.version.wire,
                retained=[{"actor_type": "Guest", "slot": slot, "actor_ids": [actor_id, f"x{slot}"]} for slot in lost],
                load={"moved": [{"actor_type": "Guest", "actor_id": actor_id}]},
            )
            await cluster.advance(100)
            reply = await cluster.processes["replica-1"].start(replica.admin.handoff(admin_pb2.HandoffRequest()))
        assert len(reply.waiting) == len(lost)
        assert [each.first for each in reply.waiting if each.givers[0].turns] == [slot_of("Guest", actor_id, 6)]


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("relayed", [False, True])
async def test_message_flood_is_throttled_without_loss(relayed: bool) -> None:
    async with ActorTestCluster([Cart], replicas=3) as cluster, join(cluster, relayed=relayed) as guest:
        now, runner, count = asyncio.get_running_loop().time, get_runner(cluster, "other"), 20 * WINDOW_MESSAGES
        began_s = now()
        for turns in range(count + 1):
            await guest.renew(load={"turns": turns})
        await cluster.until(lambda: runner.load(guest.incarnation) == host_pb2.Load(turns=count))
        assert now() - began_s >= 18 * WINDOW_S


@pytest.mark.virtual_time
async def test_relay_waits_for_a_busy_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    async with ActorTestCluster([Cart], replicas=3) as cluster, join(cluster) as guest:
        queued: list[object] = []
        monkeypatch.setattr(get_runner(cluster, "other")._inbox, "submit", lambda _, work: queued.append(work))
        for _ in range(10 * WINDOW_MESSAGES):
            await guest.renew()
        await asyncio.sleep(3)
        assert len(queued) == 2 * WINDOW_MESSAGES + 1  # and one flush


@pytest.mark.virtual_time
async def test_inbox_serves_streams_round_robin(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, inbox, handled = asyncio.get_running_loop(), Inbox(), list[int]()
    idle_s = loop.time

    class BusyLoop:
        """A fake event loop whose clock advances by 0.1 s for each handled message."""

        def time(self) -> float:
            return idle_s() + 0.1 * len(handled)

        def call_at(self, when_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
            return loop.call_later(when_s - self.time(), callback)

    monkeypatch.setattr(inbox, "_loop", BusyLoop())
    for stream_id in (1, 1, 1, 2, 3):
        inbox.submit(stream_id, partial(handled.append, stream_id))
    assert handled == [1]
    inbox.discard(3)
    await asyncio.sleep(1)
    assert handled == [1, 1, 2, 1]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_long_reports_survive_a_leader_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "ITEMS_MAX", 2)
    async with ActorTestCluster([Cart], hosts=3, replicas=3) as cluster:
        await cluster.kill(next(name for name, each in cluster.replicas.items() if each.leads()))
        await cluster.advance(5000)
        await cluster.add_host()
        before = count_disconnects(cluster)
        await cluster.advance(5000)
        assert cluster.settled()
        assert count_disconnects(cluster) == before
        known = get_runner(cluster, NAMESPACE)._protocol._hosts.values()
        assert sorted(slot for each in known for slot in each.holding.slots["Cart"]) == list(range(64))


@pytest.mark.slow
def test_largest_reports_are_within_the_limits() -> None:
    ids = tuple(f"{number:x}" for number in range(165_000))
    assert 0.95 < messages.count_id_bytes(ids) / messages.RETAINED_BYTES_MAX <= 1
    taken = tuple(HeldSpan("Cart", slot, 1, 1 << 62, 1 << 62, ids if slot < 2 else ()) for slot in range(5000))
    renewal = Renewal(1, 1, 1, 1, 1, taken=taken, requests=taken[-2000:], retained=(RetainedActors("Cart", 5000, ids),))
    for part in split_renewal(renewal):
        message = parse_host_message(convert.encode_host_message(SendRenewal(1, part)).SerializeToString())
        assert convert.decode_renewal(convert.get_renewal(message)) == part


@pytest.mark.slow
@given(
    st.lists(st.sampled_from("dtr"), min_size=3, max_size=9),
    st.sampled_from([0, 1]),
    st.sets(st.integers(0, 9), max_size=2),
)
def test_renewal_split_into_several_messages_applies_atomically(
    changes: list[str], base_number: int, lost: set[int]
) -> None:
    renewal = Renewal(
        *(2, 1, 1, 1, 2, base_number),
        dropped=tuple(SlotRun("Cart", slot, 1) for slot, each in enumerate(changes) if each == "d"),
        taken=tuple(HeldSpan("Cart", slot, 1, 2, 2) for slot, each in enumerate(changes) if each == "t"),
        retained=tuple(RetainedActors("Cart", slot, ("a",)) for slot, each in enumerate(changes) if each == "r"),
    )
    actual, expected = (KnownHost(1, "h", "p", ("Cart",), 0) for _ in range(2))
    for known in (actual, expected):
        known.apply_report(Renewal(1, 1, 1, 1, 1, taken=(HeldSpan("Cart", 0, 10, 1, 1),)))
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(messages, "ITEMS_MAX", 2)
        parts = split_renewal(renewal)
    for part in parts:
        if part.parts_before not in lost:
            (actual.collect_part if part.parts_after else actual.apply_report)(part)
    if lost.isdisjoint(range(len(parts))):
        expected.apply_report(renewal)
    assert (actual.version, actual.holding.slots) == (expected.version, expected.holding.slots)
    assert actual.holding.retained == expected.holding.retained
