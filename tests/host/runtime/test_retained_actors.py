"""Tests that a moving actor finishes its turn and deactivation without delaying other actors.

Reentrant and interleaving calls reach the actor on its former host. All other calls wait on its new host.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from itertools import cycle

import pytest

from callboard.host import Actor, DeactivationReason, OutcomeUnknownError, method
from callboard.host.common.limits import RuntimeLimits
from callboard.host.runtime import handoff
from callboard.protos.generated import admin_pb2
from callboard.server.hosts.driver import LeaderRunner
from callboard.testing import ActorTestCluster
from callboard.transport import StatusError
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.endless import Endless, start_endless_call

MINUTE_MS = 60_000
TURN_MS = 12 * MINUTE_MS
BUSY, IDLE = 30, 4
DRAIN_MS, LEASE_MS = 1_500, 6_000


class Export(Actor):
    """An actor whose exports take twelve minutes. `most` is the peak number of concurrent turns of one actor."""

    begun: Counter[str]
    running: Counter[str]
    most: int

    @method
    async def write(self) -> str:
        actor_id = self.context.actor_id
        Export.begun[actor_id] += 1
        Export.running[actor_id] += 1
        Export.most = max(Export.most, Export.running[actor_id])
        try:
            await asyncio.sleep(TURN_MS / 1000)
            await self.context.save_bytes(b"written")
        finally:
            Export.running[actor_id] -= 1
        return actor_id

    @method(interleave=True)
    async def write_interleaved(self) -> str:
        return await self.write()

    @method
    async def ask(self) -> int:
        Export.most = max(Export.most, Export.running[self.context.actor_id] + 1)
        return 1


@pytest.fixture(autouse=True)
def reset_counters() -> None:
    Export.begun, Export.running, Export.most = Counter(), Counter(), 0
    Talk.turns = Talk.most = 0


both_kinds_of_methods = pytest.mark.parametrize("name", ["write", "write_interleaved"])


async def start_export(cluster: ActorTestCluster, actor_id: str, name: str) -> asyncio.Task[str]:
    """Start an export by calling the method `name`, and return the pending call."""
    export = cluster.client.actor(Export, actor_id, timeout_ms=2 * TURN_MS)
    turn: asyncio.Task[str] = asyncio.ensure_future(getattr(export, name)())
    await cluster.advance(1000)
    return turn


async def run_rolling_deploy(cluster: ActorTestCluster) -> list[asyncio.Task[bool]]:
    """Add two hosts, replace the original three, and change the leader.

    Return the graceful shutdowns of the original hosts, which are still waiting for their turns.
    """
    await cluster.add_host()
    stops = []
    for name in ("host-1", "host-2", "host-3"):
        host, process = cluster.hosts[name], cluster.processes[name]
        stops.append(process.start(host.leave()))
        await cluster.advance(MINUTE_MS)
        await cluster.add_host()
        if name == "host-2":
            await cluster.stop("replica-1")
            await cluster.advance(MINUTE_MS)
    await cluster.add_host()
    return stops


@pytest.mark.slow
async def test_long_turns_survive_rolling_deploy() -> None:
    """A rolling deploy must let long turns finish, without delaying calls to other actors."""
    # The shutdown timeout is raised, because the default would cancel these turns.
    async with ActorTestCluster(actors=[Export], hosts=3, replicas=3, leave_timeout_ms=2 * TURN_MS) as cluster:
        client, waits = cluster.client, list[int]()
        turns = [
            asyncio.ensure_future(client.actor(Export, f"busy-{n}", timeout_ms=2 * TURN_MS).write())
            for n in range(BUSY)
        ]

        async def ask_again(actor_id: str) -> None:
            while changing:
                began_ms = cluster.clock.now_ms()
                await client.actor(Export, actor_id).ask()
                waits.append(cluster.clock.now_ms() - began_ms)
                await asyncio.sleep(1)

        changing = True
        others = [asyncio.ensure_future(ask_again(f"idle-{n}")) for n in range(IDLE)]
        await cluster.advance(1000)
        stops = await run_rolling_deploy(cluster)
        changing = False
        await asyncio.gather(*others)
        assert max(waits) <= DRAIN_MS
        assert not any(stop.done() for stop in stops)
        assert [await turn for turn in turns] == [f"busy-{n}" for n in range(BUSY)]
        assert [await stop for stop in stops] == [True] * 3
        assert set(Export.begun.values()) == {1}
        assert Export.most == 1


async def move_to(cluster: ActorTestCluster, actor: type[Actor], name: str) -> None:
    """Drain all hosts but one."""
    for draining in (False, True):
        for host in cluster.hosts:
            if (host != name) is draining:
                mark = admin_pb2.MarkHostRequest(namespace="default", host=host, draining=draining)
                await cluster.operate("MarkHost", mark)
    await cluster.until(lambda: cluster.owner(actor, "a") == name and cluster.settled(), f"{name} serves all")


class Game(Actor):
    """Saves its state only in `on_deactivate`, which takes two seconds."""

    async def on_activate(self) -> None:
        self.score = int(await self.context.load_bytes() or b"0")

    @method
    async def hit(self) -> int:
        self.score += 1
        return self.score

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        await asyncio.sleep(2)
        await self.context.save_bytes(str(self.score).encode())


@pytest.mark.slow
@pytest.mark.parametrize("change", ["stop", "move", "add_host"])
async def test_a_slow_deactivation_loses_no_state(change: str) -> None:
    async with ActorTestCluster(actors=[Game], hosts=2) as cluster:
        games = [cluster.client.actor(Game, str(number)) for number in range(20)]
        for game in games:
            await game.hit()
        changes: dict[str, Callable[[], object]] = {
            "stop": lambda: cluster.stop("host-1"),
            "move": lambda: cluster.move(Game, "0"),
            "add_host": cluster.add_host,
        }
        await changes[change]()  # type: ignore[misc]
        assert [await game.hit() for game in games] == [2] * 20


@pytest.mark.slow
@both_kinds_of_methods
async def test_shutdown_timeout_cancels_turn(name: str, caplog: pytest.LogCaptureFixture) -> None:
    """A turn that outlasts the shutdown timeout must be cancelled, and its actor must move without a lease wait."""
    async with ActorTestCluster(actors=[Export], hosts=2, leave_timeout_ms=MINUTE_MS) as cluster:
        turn = await start_export(cluster, "a", name)
        began_ms = cluster.clock.now_ms()
        await cluster.stop(cluster.owner(Export, "a"))
        assert await cluster.client.actor(Export, "a").ask() == 1
        assert cluster.clock.now_ms() - began_ms < MINUTE_MS + LEASE_MS
        with pytest.raises(OutcomeUnknownError):
            await turn
    assert any("turns are cancelled" in each.message and f"Export/a.{name}" in each.message for each in caplog.records)


class Stubborn(Actor):
    """An actor whose turn ignores its cancellation."""

    @method
    async def work(self) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        ends_s = asyncio.get_running_loop().time() + 60
        while (left_s := ends_s - asyncio.get_running_loop().time()) > 0:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(left_s)

    @method
    async def ask(self) -> None: ...


@pytest.mark.slow
async def test_host_does_not_deregister_while_a_cancelled_turn_runs() -> None:
    """The turn may still reply until the lease ends, so the next owner has to wait that long."""
    async with ActorTestCluster(actors=[Stubborn], hosts=2, leave_timeout_ms=500) as cluster:
        actor = cluster.client.actor(Stubborn, "a", timeout_ms=MINUTE_MS)
        turn = asyncio.ensure_future(actor.work())
        await cluster.advance(1000)
        name, began_ms = cluster.owner(Stubborn, "a"), cluster.clock.now_ms()
        leaving = cluster.processes[name].start(cluster.hosts[name].leave())
        await cluster.until(lambda: cluster.owner(Stubborn, "a") != name)
        await actor.ask()
        waited_ms = cluster.clock.now_ms() - began_ms
        await cluster.advance(2 * MINUTE_MS)
        await asyncio.gather(turn, leaving, return_exceptions=True)
    assert waited_ms >= LEASE_MS, "the next owner served during the old lease"


@pytest.mark.slow
@pytest.mark.catches("deregisters_after_cancelling_turns")
async def test_deregistration_during_a_cancelled_turn_is_detected() -> None:
    with inject_bug(BUGS["deregisters_after_cancelling_turns"]), pytest.raises(AssertionError, match="the old lease"):
        await test_host_does_not_deregister_while_a_cancelled_turn_runs()


@pytest.mark.slow
@both_kinds_of_methods
async def test_operator_can_list_and_cancel_retained_turn(name: str, caplog: pytest.LogCaptureFixture) -> None:
    """Cancelling one actor's turn leaves the other actor's turn running."""
    async with ActorTestCluster(actors=[Export], hosts=2, replicas=3) as cluster:
        await move_to(cluster, Export, "host-1")
        turns = [await start_export(cluster, each, name) for each in "ab"]
        await move_to(cluster, Export, "host-2")
        await cluster.advance(MINUTE_MS)
        loads = [runner.moved_turns(each) for runner, each in list_runners_and_incarnations(cluster)]
        assert [[(turn.actor_id, turn.method) for turn in named] for named in loads if named] == [
            [("a", name), ("b", name)]
        ]
        assert all(MINUTE_MS <= turn.runs_ms <= 2 * MINUTE_MS for named in loads for turn in named)
        request = admin_pb2.CancelTurnRequest(namespace="default", actor_type="Export", actor_id="a")
        await cluster.operate("CancelTurn", request)
        assert await cluster.client.actor(Export, "a").ask() == 1
        with pytest.raises(OutcomeUnknownError, match="an operator cancelled the turn"):
            await turns[0]
        assert not turns[1].done()
        with pytest.raises(StatusError, match="no turn running on a previous host"):
            await cluster.operate("CancelTurn", request)
        turns[1].cancel()
    assert sum("at an operator's request" in each.message for each in caplog.records) == 1


def list_runners_and_incarnations(cluster: ActorTestCluster) -> list[tuple[LeaderRunner, int]]:
    """Return the leader's runner for the namespace, paired with each host's incarnation."""
    runners = [runner for each in cluster.replicas.values() for runner in each.epochs.leader_runners().values()]
    incarnations = [host._membership.runner.protocol.incarnation for host in cluster.hosts.values()]
    return [(runner, each) for runner in runners for each in incarnations]


# -- reentrant and interleaving calls to a retained actor --------------------------------------------------------------


class Talk(Actor):
    """A long conversation. Each call to `proceed` makes the running `talk` turn either call a `Friend` or return."""

    reentrant = True
    turns = 0
    most = 0
    """The peak number of concurrent `talk` turns across all activations."""

    async def on_activate(self) -> None:
        self.heard: list[str] = []
        self.ask, self.stopped = asyncio.Event(), False
        self.news = asyncio.Event()

    @method
    async def talk(self) -> list[str]:
        Talk.turns += 1
        Talk.most = max(Talk.most, Talk.turns)
        try:
            while not self.stopped:
                await self.ask.wait()
                self.ask.clear()
                if not self.stopped:
                    await self.context.actor(Friend, "f").reply(self.context.actor_id)
            return self.heard
        finally:
            Talk.turns -= 1

    @method(interleave=True)
    async def poll(self, seconds: float) -> bool:
        with suppress(TimeoutError):
            await asyncio.wait_for(self.ask.wait(), seconds)
        return self.stopped

    @method(interleave=True)
    async def poll_too(self, seconds: float) -> bool:
        return await self.poll(seconds)

    @method
    async def hear(self, word: str) -> int:
        self.heard.append(word)
        self.news.set()
        return len(self.heard)

    @method(interleave=True)
    async def proceed(self, *, stop: bool) -> int:
        self.stopped = stop
        self.ask.set()
        return Talk.turns

    @method(interleave=True)
    async def listen(self) -> AsyncIterator[str]:
        await self.news.wait()
        for word in self.heard:
            yield word


class Friend(Actor):
    @method
    async def reply(self, actor_id: str) -> int:
        return await self.context.actor(Talk, actor_id).hear("hello")


async def start_talk(cluster: ActorTestCluster) -> asyncio.Task[list[str]]:
    """Start a conversation on host-1, and return the pending call."""
    await move_to(cluster, Talk, "host-1")
    turn = asyncio.ensure_future(cluster.client.actor(Talk, "a", timeout_ms=2 * TURN_MS).talk())
    await cluster.advance(1000)
    return turn


@pytest.mark.slow
@pytest.mark.parametrize("moves", [["host-2"], ["host-2", "host-1"], ["host-2", "host-3"]], ids=["once", "back", "on"])
async def test_retained_actor_gets_reentrant_and_interleaving_calls(moves: list[str]) -> None:
    async with ActorTestCluster(actors=[Talk, Friend], hosts=3) as cluster:
        turn, talk = await start_talk(cluster), cluster.client.actor(Talk, "a")
        for name in moves:
            await move_to(cluster, Talk, name)
        other = asyncio.ensure_future(cluster.client.actor(Talk, "a", timeout_ms=2 * TURN_MS).hear("new here"))
        words = [word async for word in listen_for_callback(cluster)]
        assert words == ["hello"]
        assert not other.done()
        began_ms = cluster.clock.now_ms()
        assert await talk.proceed(stop=True) == 1
        assert await turn == ["hello"]
        assert await other == 1
        assert cluster.clock.now_ms() - began_ms <= DRAIN_MS
        assert Talk.most == 1


async def listen_for_callback(cluster: ActorTestCluster) -> AsyncIterator[str]:
    """Listen to the conversation, and have it call a friend, who calls back."""
    talk = cluster.client.actor(Talk, "a")
    heard = talk.listen()
    first = asyncio.ensure_future(anext(heard))
    await talk.proceed(stop=False)
    yield await first
    async for word in heard:
        yield word


async def test_call_reaches_actor_retained_for_interleaving_turn() -> None:
    async with ActorTestCluster(actors=[Talk], hosts=2) as cluster:
        await move_to(cluster, Talk, "host-1")
        poll = asyncio.ensure_future(cluster.client.actor(Talk, "a", timeout_ms=TURN_MS).poll(600))
        await cluster.advance(1000)
        await move_to(cluster, Talk, "host-2")
        await cluster.client.actor(Talk, "a").proceed(stop=True)
        assert await poll
        assert await cluster.client.actor(Talk, "a").hear("new here") == 1


@pytest.mark.slow
@pytest.mark.parametrize(("names", "seconds"), [(["poll"], 15), (["poll", "poll_too"], 1.5)])
async def test_overlapping_calls_do_not_prolong_shutdown(names: list[str], seconds: float) -> None:
    """A continuous series of interleaving calls must not keep the actor on its host until the shutdown timeout."""
    # With two methods, each call starts while only the other method is running.
    async with ActorTestCluster(actors=[Talk], hosts=2) as cluster:
        talk, polls = cluster.client.actor(Talk, "a", timeout_ms=MINUTE_MS), list[asyncio.Task[bool]]()

        async def poll_each_second() -> None:
            for name in cycle(names):
                polls.append(asyncio.ensure_future(getattr(talk, name)(seconds)))
                await asyncio.sleep(1)

        polling = asyncio.ensure_future(poll_each_second())
        await cluster.advance(15_700)
        await cluster.stop(cluster.owner(Talk, "a"))
        polling.cancel()
        assert not any(await asyncio.gather(*polls))


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_retained_turns_are_reported_and_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handoff, "MOVED_NAMED_MAX", 2)
    async with ActorTestCluster([Endless], hosts=1, limits=RuntimeLimits(retain_ms=20_000)) as cluster:
        calls = [await start_endless_call(cluster, name) for name in "abc"]
        await cluster.add_host()
        await cluster.operate("MarkHost", admin_pb2.MarkHostRequest(namespace="default", host="host-1", draining=True))
        await cluster.advance(10_000)
        assert [name for _, name, *_ in cluster.hosts["host-1"]._runtime.handoff.list_moved_turns()] == ["a", "b"]
        assert not any(call.done() for call in calls)
        await cluster.advance(11_000)
        assert all(isinstance(call.exception(), OutcomeUnknownError) for call in calls)
