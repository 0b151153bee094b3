"""Tests how a host connects to replicas, joins, reconnects and stops."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import pytest
from attrs import evolve

from callboard.core.hosts.host_events import MessageToLeader, SendRenewal, StopAdmitting
from callboard.core.hosts.leader import STORE_TAKEOVERS_MAX
from callboard.core.hosts.leader_events import SendWelcome
from callboard.core.hosts.messages import NO_INCARNATION, RECORD_BYTES_MAX, Hello, Welcome
from callboard.core.state.feature_levels import HOSTS_LEVEL
from callboard.core.state.slot_records import HandoffSettings, HostRecord
from callboard.core.state.versions import Policy
from callboard.host import (
    BadCallError,
    Host,
    HostRefusedError,
    MemoryStore,
    OwnedKey,
    StoreOwnership,
    StoreUnavailableError,
    owned,
)
from callboard.host.runtime.handoff import Handoff
from callboard.host.stores.identity import StoreIdentity
from callboard.placement import driver
from callboard.protos import convert
from callboard.protos.generated import admin_pb2, host_pb2
from callboard.server.host_service import SERVICE
from callboard.system import System
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.testing.network import Network
from callboard.testing.virtual_time import compute, get_virtual_loop
from callboard.transport import OK, ServerCall, ServerLimits, Service, Status
from tests.support.cart import Cart
from tests.support.leaks import find_leaks
from tests.support.store_owners import fail_over

pytestmark = pytest.mark.virtual_time

TIMES = HandoffSettings()


class FlakyStore(MemoryStore):
    """Fails every second ownership access. Like a custom store, it may raise any type of error."""

    asked = 0

    def _reply(self, error: Exception) -> None:
        self.asked += 1
        if self.asked % 2 == 0:
            raise error

    async def get_ownership(self, namespace: str) -> StoreOwnership:
        self._reply(ConnectionError("no connection"))
        return await super().get_ownership(namespace)

    async def set_ownership(self, namespace: str, ownership: StoreOwnership, *, replaces: str) -> bool:
        self._reply(StoreUnavailableError("no connection"))
        return await super().set_ownership(namespace, ownership, replaces=replaces)


async def test_host_retries_store_errors_while_joining(caplog: pytest.LogCaptureFixture) -> None:
    store = FlakyStore()
    async with ActorTestCluster([Cart], store=store):
        assert store.asked == 5, "expected one read by the cluster, and two reads and two writes by the host"
    (warning,) = [each.getMessage() for each in caplog.records if "cannot join without its state store" in each.message]
    assert "no connection" in warning


async def test_slow_store_does_not_make_joining_host_reconnect() -> None:
    """A joining host must not count the time that it waits for the store as silence from its replica."""

    class SlowStore(MemoryStore):
        async def set_ownership(self, namespace: str, ownership: StoreOwnership, *, replaces: str) -> bool:
            await asyncio.sleep(5)
            return await super().set_ownership(namespace, ownership, replaces=replaces)

    async with ActorTestCluster([Cart], store=SlowStore()) as cluster:
        assert cluster.hosts["host-1"]._membership.runner.connection.streams_ended == 0


async def test_internal_error_stops_host_and_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def faulty(_host: Host) -> None:
        raise AttributeError("no such name")

    async with ActorTestCluster([Cart], hosts=2) as cluster:
        monkeypatch.setattr(Host, "_on_table_installed", faulty)
        mark = admin_pb2.MarkHostRequest(namespace=NAMESPACE, host="host-1", draining=True)
        await cluster.operate("MarkHost", mark)
        await cluster.until(lambda: "host-1" not in cluster.hosts, "the process of host-1 ends")
    assert "Traceback" in caplog.text
    assert "this host can never rejoin; sending SIGTERM to its process" in caplog.text


@pytest.mark.slow
async def test_renewals_stay_ordered_during_slow_deactivation(monkeypatch: pytest.MonkeyPatch) -> None:
    """A renewal that a handoff triggers must not overtake an earlier renewal that is still waiting to be sent."""
    renewals: dict[int, list[int]] = defaultdict(list)
    encode, begin_drain = convert.encode_host_message, Handoff.begin_drain

    def host_message(effect: MessageToLeader) -> host_pb2.HostMessage:
        if isinstance(effect, SendRenewal):
            renewals[effect.renewal.incarnation].append(effect.renewal.number)
        return encode(effect)

    def take_long(handoff: Handoff, effect: StopAdmitting) -> None:
        compute(100)
        begin_drain(handoff, effect)

    monkeypatch.setattr(convert, "encode_host_message", host_message)
    monkeypatch.setattr(Handoff, "begin_drain", take_long)
    async with ActorTestCluster([Cart], hosts=4) as cluster:
        for _ in range(12):
            await cluster.add_host()
    assert {incarnation: sorted(numbers) for incarnation, numbers in renewals.items()} == renewals


# -- scripted replicas -----------------------------------------------------------------------------------------------


def encode_welcome(welcome: Welcome) -> host_pb2.ServerMessage:
    return convert.encode_server_message(SendWelcome(1, welcome), "r1", feature_level=HOSTS_LEVEL)


@asynccontextmanager
async def open_scripted_host(
    replies: Callable[[host_pb2.HostMessage], list[host_pb2.ServerMessage]], store: MemoryStore
) -> AsyncIterator[Host]:
    """Yield a host whose only replica responds to each message with the result of `replies`."""

    async def talk(call: ServerCall) -> Status:
        while (message := await call.read()) is not None:
            for reply in replies(host_pb2.HostMessage.FromString(message)):
                await call.write(reply.SerializeToString())
        return OK

    network = Network(Random(1))
    service = Service(SERVICE, streams={"Session": talk})
    server = network.transport("r1").bind("r1", 1, [service], ServerLimits(message_bytes=1 << 20), flag="--port")
    await server.start()
    system = System(network.transport("h1"), get_virtual_loop("a host"), Random(1))
    yield Host(listen="h1:1", cluster="r1:1", actors=[Cart], name="h1", store=store, system=system)
    await server.stop(0)


async def test_host_with_single_silent_replica_reconnects_with_doubled_timeout() -> None:
    hellos: list[int] = []
    dialled_thrice = asyncio.Event()

    def welcomes_once(message: host_pb2.HostMessage) -> list[host_pb2.ServerMessage]:
        hellos.append(message.hello.connection)
        if 3 in hellos:
            dialled_thrice.set()
        welcome = encode_welcome(Welcome(7, 1, Policy.EXCLUSIVE, 4, TIMES))
        return [welcome] if len(hellos) == 1 else []

    async with open_scripted_host(welcomes_once, MemoryStore()) as host, asyncio.timeout(60), host:
        await dialled_thrice.wait()
        assert hellos.count(2) == 3, "expected one hello per second, for twice the hello timeout"


async def test_shutdown_during_rejoin_does_not_use_store() -> None:
    """A host that shuts down while rejoining must deregister without waiting for the store or writing to it."""
    # A deposed leader welcomes the host's former incarnation with a stale ownership record, while the store hangs.
    asked = asyncio.Event()
    former, newest = StoreOwnership("us/1", 0, 1), StoreOwnership("us/2", 2 << 32, 1)

    class SlowStore(MemoryStore):
        async def get_ownership(self, namespace: str) -> StoreOwnership:
            if self._ownerships:
                asked.set()
                await asyncio.Event().wait()
            return await super().get_ownership(namespace)

    hellos, deregistrations = list[int](), set[int]()

    def deposed(message: host_pb2.HostMessage) -> list[host_pb2.ServerMessage]:
        replies = []
        if message.HasField("hello"):
            hellos.append(message.hello.incarnation)
            welcome = Welcome(7, 1, Policy.EXCLUSIVE, 4, TIMES, former)
            replies.append(encode_welcome(welcome))
        if message.HasField("deregistration"):
            deregistrations.add(message.deregistration.incarnation)
        if message.HasField("deregistration") or not asked.is_set():
            gone = host_pb2.Gone(incarnation=7, text="an operator takes the store back")
            replies.append(host_pb2.ServerMessage(gone=gone))
        return replies

    store = SlowStore()
    async with open_scripted_host(deposed, store) as host:
        await host.start()
        await asked.wait()
        store._ownerships["default"] = newest
        await host.leave()
        assert host._membership.runner.deregistration_confirmed
    assert store._ownerships == {"default": newest}
    assert hellos == [0, 7]
    assert deregistrations == {7}


@pytest.mark.parametrize(
    ("ownership", "text"),
    [
        (StoreOwnership("us/1", ((1 << 31) - 1) << 32, 1), "has generation 2147483647, more than ten years after"),
        (
            StoreOwnership("us/1", 0, 1 << 62),
            "lease_ms 4611686018427387904 in the store's ownership record is not between 0 and 86400000",
        ),
        (StoreOwnership("u" * 256), "the store's owner token has 256 characters"),
    ],
)
async def test_host_never_writes_invalid_ownership_record(
    ownership: StoreOwnership, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    has_retried, hellos = asyncio.Event(), list[int]()

    def impostor(message: host_pb2.HostMessage) -> list[host_pb2.ServerMessage]:
        if not message.HasField("hello"):
            return []
        hellos.append(message.hello.incarnation)
        if len(hellos) == 10:
            has_retried.set()
        return [encode_welcome(Welcome(7, 1, Policy.EXCLUSIVE, 4, TIMES, ownership))]

    store = MemoryStore()
    async with open_scripted_host(impostor, store) as host:
        starting = asyncio.ensure_future(host.start())
        await has_retried.wait()
        starting.cancel()
        await host.kill()
    assert store._ownerships == {}
    assert set(hellos) == {0}
    assert any(text in each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING)


async def test_internal_error_is_not_attributed_to_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    def faulty(*_: object) -> None:
        raise ValueError("its own")

    monkeypatch.setattr("callboard.host.stores.ownership.StoreClaim.take", faulty)
    welcome = encode_welcome(Welcome(7, 1, Policy.EXCLUSIVE, 4, TIMES))
    async with open_scripted_host(lambda _hello: [welcome], MemoryStore()) as host, asyncio.timeout(60):
        with pytest.raises(HostRefusedError, match=r"internal error in callboard: ValueError\('its own'\)"):
            await host.start()


async def test_start_fails_if_another_process_takes_host_name_during_join() -> None:
    # The host reconnects after an invalid welcome, and then learns that another process has taken its name.
    nonsense = host_pb2.ServerMessage(welcome=host_pb2.Welcome(incarnation=1, policy="exclusive", slot_bits=99))
    gone = host_pb2.Gone(incarnation=NO_INCARNATION, text="this process of h1 was removed", replaced=True)
    replies = iter((nonsense, host_pb2.ServerMessage(gone=gone)))
    text = r"another process took the name h1 \(each host needs its own\): this process of h1 was removed"
    async with open_scripted_host(lambda _hello: [next(replies)], MemoryStore()) as host:
        with pytest.raises(HostRefusedError, match=text):
            await host.start()


async def test_the_wait_for_deregistration_is_bounded() -> None:
    async with ActorTestCluster([Cart], hosts=1) as cluster:
        await cluster.isolate("host-1")
        await cluster.advance(20_000)
        began_ms = cluster.clock.now_ms()
        await cluster.stop("host-1")
        assert driver.DEREGISTER_TIMEOUT_MS <= cluster.clock.now_ms() - began_ms < 2 * driver.DEREGISTER_TIMEOUT_MS


async def test_cancelled_deregistration_stops_dialing(monkeypatch: pytest.MonkeyPatch) -> None:
    hello = Hello(NAMESPACE, Policy.EXCLUSIVE, HostRecord("dead", "dead:1", ("Cart",), process="p"), incarnation=1)
    async with open_scripted_host(lambda _hello: [], MemoryStore()) as host:
        monkeypatch.setattr(driver, "System", lambda: host._system)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await driver.deregister(hello, cluster=host._cluster, certificates=None, timeout_ms=10_000)
        assert await find_leaks() == []


def list_reported_problems(cluster: ActorTestCluster) -> list[str]:
    return cluster.replicas["replica-1"].epochs.leader_runners()[NAMESPACE].problems()


@pytest.mark.parametrize("location", [5, "\ud800", "x" * RECORD_BYTES_MAX], ids=["type", "surrogate", "size"])
async def test_faulty_load_report_does_not_stop_renewals(
    location: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store = MemoryStore()
    identity = StoreIdentity(store.store_id, location)
    monkeypatch.setattr(store, "read_identity", lambda: asyncio.sleep(0, identity), raising=False)
    async with ActorTestCluster([Cart], store=store) as cluster:
        await cluster.advance(2 * TIMES.failure_timeout_ms)
        assert cluster.hosts["host-1"]._membership.runner.connection.streams_ended == 0
        assert cluster.settled()
        (problem,) = list_reported_problems(cluster)
        assert "its load report fails with" in problem
        assert caplog.text.count("renewing the lease without a load report") == 1
        identity = StoreIdentity(store.store_id, "")
        await cluster.until(lambda: not list_reported_problems(cluster))


async def test_problem_that_is_not_valid_unicode_is_reported() -> None:
    class FileError(Exception):
        def __repr__(self) -> str:
            return "cannot read caf\udce9"

    results = iter([["a"]])

    def list_files() -> list[str]:
        if keys := next(results, None):
            return keys
        raise FileError

    @owned("File", keys=list_files, refresh_ms=1000)
    async def follow(key: OwnedKey) -> None:
        await key.wait_until_leaving()

    async with ActorTestCluster([follow]) as cluster:
        await cluster.advance(TIMES.failure_timeout_ms)
        (problem,) = list_reported_problems(cluster)
        assert r"cannot read caf\udce9" in problem


@pytest.mark.parametrize("target", [("Cart", "a\ud800", "add"), ("\ud800", "a", "add"), ("Cart", "a", "\ud800")])
async def test_call_that_no_message_could_name_is_rejected(target: tuple[str, str, str]) -> None:
    async with ActorTestCluster([Cart]) as cluster:
        for client in (cluster.client, cluster.hosts["host-1"].client):
            with pytest.raises(BadCallError, match=r"\\ud800' is not valid Unicode"):
                await client.call(*target, b"\x80")


@pytest.mark.slow
async def test_host_waits_while_the_leader_delays_joins(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Cart]) as cluster:
        for number in range(STORE_TAKEOVERS_MAX + 1):
            found = await cluster.store.get_ownership(NAMESPACE)
            marked = evolve(fail_over(found, number), lease_ms=120_000)
            await cluster.store.set_ownership(NAMESPACE, marked, replaces=found.owner)
            await cluster.advance(TIMES.lease_ms // 2)
        await cluster.advance(TIMES.lease_ms)
        assert not cluster.replicas["replica-1"].state.host_namespaces[NAMESPACE].members
        assert f"delays joins while {STORE_TAKEOVERS_MAX} takeovers" in caplog.text
        await cluster.add_host()  # a host that starts meanwhile waits too
        assert len(cluster.hosts) == 2
        assert await cluster.client.actor(Cart, "a").add() == 1
