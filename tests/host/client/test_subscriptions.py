"""Interleaving streams may stay silent, but end when their host or their reader fails."""

import asyncio
import signal
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, ClassVar

import pytest

from callboard.cli.dependent import wrap_command
from callboard.host import (
    Actor,
    ActorFailedError,
    CallSettings,
    Client,
    Commit,
    MemoryStore,
    NotServedError,
    OutcomeUnknownError,
    Router,
    method,
    persistent,
)
from callboard.testing import ActorTestCluster
from callboard.transport import grpc_client, grpc_server
from callboard.transport.grpc_common import keepalive_options
from callboard.util.addresses import parse_host_port
from harness.cluster.processes import DEADLINE_S
from tests.properties.reference.faulty_link import FaultyLink
from tests.support.replicas import make_host, run_replica, until
from tests.support.transports import Relay

TIMEOUT_MS = 10_000
MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS

Fault = Callable[[ActorTestCluster, str], Awaitable[object]]


class Wallet(Actor):
    cents = persistent(int)
    subscribers: ClassVar[int] = 0

    async def on_activate(self) -> None:
        self.changed = asyncio.Event()

    @method
    async def add(self, cents: int) -> int:
        self.cents += cents
        self.changed.set()
        return self.cents

    @method
    async def pay(self, cents: int) -> None:
        self.cents -= cents
        await asyncio.sleep(4)
        raise ValueError("the provider declined")

    @method(interleave=True)
    async def watch(self, delay_ms: int = 0, reminds: bool = False) -> AsyncGenerator[int]:
        Wallet.subscribers += 1
        try:
            await asyncio.sleep(delay_ms / 1000)
            if reminds:
                await self.context.remind("later", due_ms=HOUR_MS)
            while True:
                self.changed.clear()
                yield self.cents
                await self.changed.wait()
        finally:
            Wallet.subscribers -= 1

    async def on_reminder(self, name: str, payload: bytes) -> None: ...

    @method
    async def block(self) -> AsyncIterator[int]:
        yield self.cents
        await asyncio.Event().wait()


@pytest.fixture(autouse=True)
def _reset_subscribers() -> None:
    Wallet.subscribers = 0


def get_client(cluster: ActorTestCluster, *, local: bool) -> Client:
    return cluster.hosts[cluster.owner(Wallet, "a")].client if local else cluster.client


async def pause(cluster: ActorTestCluster, name: str) -> None:
    cluster.processes[name].freeze()


async def partition(cluster: ActorTestCluster, name: str) -> None:
    for other in cluster.processes:
        cluster.network.cut(name, other)


async def move(cluster: ActorTestCluster, _name: str) -> None:
    await cluster.move(Wallet, "a")


@pytest.mark.slow
@pytest.mark.parametrize("local", [False, True])
async def test_subscription_receives_a_result_after_a_silent_hour(local: bool) -> None:
    async with ActorTestCluster([Wallet], hosts=2) as cluster:
        wallet = get_client(cluster, local=local).actor(Wallet, "a")
        async with aclosing(wallet.watch()) as balances:
            assert await anext(balances) == 0
            waiting = asyncio.ensure_future(anext(balances))
            await cluster.advance(HOUR_MS)
            assert not waiting.done()
            await wallet.add(5)
            assert await cluster.run(waiting) == 5


@pytest.mark.slow
async def test_silent_subscription_does_not_affect_a_rollback() -> None:
    async with ActorTestCluster([Wallet], hosts=2) as cluster:
        wallet = cluster.client.actor(Wallet, "a")
        await wallet.add(100)
        async with aclosing(wallet.watch()) as balances:
            assert await anext(balances) == 100
            await cluster.advance(MINUTE_MS)
            with pytest.raises(ActorFailedError, match="declined"):
                await wallet.pay(500)
            assert await wallet.add(1) == 101
            assert await anext(balances) == 101
        await cluster.kill(cluster.owner(Wallet, "a"))
        await cluster.until(cluster.settled)
        assert await wallet.add(0) == 101


class Game(Actor):
    events = persistent(list[str])

    async def on_activate(self) -> None:
        self.changed = asyncio.Event()

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.note(name)

    @method
    async def note(self, event: str = "left") -> list[str]:
        self.events.append(event)
        return self.events

    @method(interleave=True)
    async def follow(self, then: str = "") -> AsyncGenerator[None]:
        try:
            yield
            await self.changed.wait()
            if then != "return":
                yield
        finally:
            self.context.start_timer("ended", lambda: self.note("timer"), due_ms=1000)
            itself = self.context.actor(Game, self.context.actor_id)
            match then:
                case "start_task":
                    self.context.start_task(itself.note())
                case "call":
                    await itself.note()
                case "remind":
                    await self.context.remind("left", due_ms=0)
                case "cancel_reminder":
                    await self.context.cancel_reminder("left")
                case "delete":
                    await self.context.delete()

    @method
    async def resign(self, read: str) -> None:
        self.events.append("resigned")
        self.changed.set()
        match read:
            case "cancel_reminder":
                await self.context.cancel_reminder("clock")
            case "remind":
                await self.context.remind("clock", due_ms=HOUR_MS, period_ms=HOUR_MS)
            case "reminders":
                await self.context.reminders()
            case "load_bytes":
                await self.context.load_bytes()
        raise ValueError("not your turn")


@pytest.mark.parametrize("then", ["yield", "return"])
@pytest.mark.parametrize("read", ["cancel_reminder", "remind", "reminders", "load_bytes"])
async def test_subscription_does_not_commit_while_the_context_reads_for_a_method(read: str, then: str) -> None:
    link: Any = FaultyLink(MemoryStore())
    link.latency_s = 0.01
    async with ActorTestCluster([Game], hosts=1, store=link) as cluster:
        game = cluster.client.actor(Game, "a")
        async with aclosing(game.follow(then)) as changes:
            await anext(changes)
            with pytest.raises(ActorFailedError, match="not your turn"):
                await game.resign(read)
            assert await game.note("next") == ["next"]


@pytest.mark.parametrize("then", ["start_task", "call", "remind", "cancel_reminder", "delete"])
async def test_what_a_subscription_does_after_its_reader_has_left_happens_or_is_logged(
    then: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with ActorTestCluster([Game], hosts=1) as cluster:
        game = cluster.client.actor(Game, "a")
        async with aclosing(game.follow(then)) as changes:
            await anext(changes)
        await cluster.advance(2000)
        happens = then in {"start_task", "call"}
        assert await game.note("next") == ["left"] * happens + ["timer", "next"]
    refusal = "can be deleted only in a turn" if then == "delete" else f"cannot {then} in follow"
    assert caplog.text.count(f"RuntimeError: default/Game/a {refusal}") == (not happens)


async def test_subscription_that_calls_its_actor_as_it_ends_does_not_delay_a_move() -> None:
    async with ActorTestCluster([Game], hosts=2) as cluster:
        game = cluster.client.actor(Game, "a")
        async with aclosing(game.follow("call")) as changes:
            await anext(changes)
            began_s = asyncio.get_running_loop().time()  # virtual time
            await cluster.move(Game, "a")
            await game.note()
            assert asyncio.get_running_loop().time() - began_s < 3


@pytest.mark.parametrize("local", [False, True])
async def test_timeout_covers_the_first_result(local: bool) -> None:
    async with ActorTestCluster([Wallet]) as cluster:
        wallet = get_client(cluster, local=local).actor(Wallet, "a")
        with pytest.raises(OutcomeUnknownError):
            await anext(wallet.watch(delay_ms=TIMEOUT_MS + 1000))


class StalledStore(MemoryStore):
    async def commit(self, commit: Commit) -> int:
        await asyncio.sleep(MINUTE_MS / 1000)
        return await super().commit(commit)


@pytest.mark.parametrize("local", [False, True])
async def test_timeout_covers_the_commit_of_the_first_result(local: bool) -> None:
    async with ActorTestCluster([Wallet], store=StalledStore()) as cluster:
        wallet = get_client(cluster, local=local).actor(Wallet, "a")
        with pytest.raises(OutcomeUnknownError):
            await anext(wallet.watch(reminds=True))


async def test_timeout_covers_the_wait_for_a_host() -> None:
    async with ActorTestCluster([Wallet], hosts=1) as cluster:
        await cluster.kill(cluster.owner(Wallet, "a"))
        with pytest.raises(NotServedError):
            await cluster.run(anext(cluster.client.actor(Wallet, "a").watch()))


async def test_timeout_covers_each_result_of_a_stream_that_does_not_interleave() -> None:
    async with ActorTestCluster([Wallet]) as cluster:
        balances = cluster.client.actor(Wallet, "a").block()
        await anext(balances)
        with pytest.raises(OutcomeUnknownError):
            await cluster.run(anext(balances))


@pytest.mark.parametrize("local", [False, True])
async def test_host_bounds_a_stream_that_only_its_caller_believes_to_interleave(local: bool) -> None:
    @method(interleave=True)
    async def block(_self: Actor) -> AsyncIterator[int]:
        yield 0

    newer: Any = type("Wallet", (Actor,), {"block": block})
    async with ActorTestCluster([Wallet]) as cluster:
        balances = get_client(cluster, local=local).actor(newer, "a").block()
        await anext(balances)
        with pytest.raises(OutcomeUnknownError, match="deadline"):
            await cluster.run(anext(balances))
        assert await cluster.client.actor(Wallet, "a").add(1) == 1


@pytest.mark.parametrize(
    ("fault", "within_ms"),
    [
        (ActorTestCluster.kill, 1000),
        (move, 1000),
        (ActorTestCluster.stop, 1000),
        (ActorTestCluster.isolate, 6000),
        (pause, 30_000),
        (partition, 30_000),
    ],
)
@pytest.mark.slow
async def test_silent_subscription_ends_when_its_host_fails(fault: Fault, within_ms: int) -> None:
    async with ActorTestCluster([Wallet], hosts=2) as cluster:
        wallet = cluster.client.actor(Wallet, "a")
        balances = wallet.watch()
        await anext(balances)
        waiting = asyncio.ensure_future(anext(balances))
        await cluster.advance(2 * TIMEOUT_MS)
        assert not waiting.done()
        await fault(cluster, cluster.owner(Wallet, "a"))
        await cluster.advance(within_ms)
        assert isinstance(waiting.exception(), OutcomeUnknownError)


@pytest.mark.parametrize("local", [False, True])
async def test_host_drops_a_subscription_that_its_reader_closes(local: bool) -> None:
    async with ActorTestCluster([Wallet]) as cluster:
        async with aclosing(get_client(cluster, local=local).actor(Wallet, "a").watch()) as balances:
            await anext(balances)
            await cluster.advance(2 * TIMEOUT_MS)
            assert Wallet.subscribers == 1
        await cluster.advance(100)
        assert Wallet.subscribers == 0


async def test_host_drops_a_subscription_whose_reader_is_killed() -> None:
    async with ActorTestCluster([Wallet], hosts=2) as cluster:
        (reader,) = cluster.hosts.keys() - {cluster.owner(Wallet, "a")}

        async def read() -> None:
            async for _ in cluster.hosts[reader].client.actor(Wallet, "a").watch():
                pass

        cluster.processes[reader].start(read())
        await cluster.advance(2 * TIMEOUT_MS)
        assert Wallet.subscribers == 1
        await cluster.kill(reader)
        await cluster.advance(100)
        assert Wallet.subscribers == 0


# -- failures that only gRPC's keepalives reveal, and that the simulated network therefore does not -------------------

READER = """
import asyncio, sys
from collections.abc import AsyncIterator
from callboard.host import Actor, Router, method

class Wallet(Actor):
    @method(interleave=True)
    async def watch(self) -> AsyncIterator[int]:
        yield 0

async def read():
    async with Router(cluster=sys.argv[1]) as router:
        async for cents in router.client.actor(Wallet, "a", timeout_ms=120_000).watch():
            print(cents, flush=True)

asyncio.run(read())
"""


@pytest.fixture
def short_keepalives(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (grpc_client, grpc_server):
        monkeypatch.setattr(
            module, "keepalive_options", lambda idle_ms, timeout_ms: keepalive_options(idle_ms // 10, timeout_ms // 4)
        )


@pytest.mark.slow
@pytest.mark.usefixtures("short_keepalives")
async def test_both_ends_drop_a_subscription_after_a_partition_between_them() -> None:
    async with run_replica() as replica, make_host(replica, "h", Wallet, store=MemoryStore()) as host:
        relay = Relay(parse_host_port(host.address)[1])
        calls = CallSettings(timeout_ms=2 * MINUTE_MS, dial={host.address: f"127.0.0.1:{await relay.start()}"})
        async with Router(cluster=f"127.0.0.1:{replica.grpc_port}", calls=calls) as router:
            balances = router.client.actor(Wallet, "a").watch()
            await anext(balances)
            relay.passing.clear()
            with pytest.raises(OutcomeUnknownError, match="the connection to host h"):
                await asyncio.wait_for(anext(balances), DEADLINE_S)
            await until(lambda: Wallet.subscribers == 0, "the host drops the subscription")
        await relay.close()


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.usefixtures("short_keepalives")
async def test_host_drops_a_subscription_whose_reader_is_frozen() -> None:
    async with run_replica() as replica, make_host(replica, "h", Wallet, store=MemoryStore()):
        command = wrap_command(sys.executable, "-c", READER, f"127.0.0.1:{replica.grpc_port}")
        reader = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        try:
            assert reader.stdout is not None
            assert await reader.stdout.readline() == b"0\n"
            assert Wallet.subscribers == 1
            reader.send_signal(signal.SIGSTOP)
            await until(lambda: Wallet.subscribers == 0, "the host drops the subscription")
        finally:
            reader.kill()
            await reader.wait()
