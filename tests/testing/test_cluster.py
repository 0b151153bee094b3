"""Tests that the test cluster is deterministic and behaves like a real one."""

import asyncio
import inspect
import textwrap
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, ClassVar

import pytest

import callboard.testing
from callboard.core.state.slot_records import HandoffSettings
from callboard.host import (
    Actor,
    ActorQuery,
    BadCallError,
    CallError,
    CallSettings,
    Commit,
    DeactivationReason,
    Host,
    MemoryStore,
    NotServedError,
    OutcomeUnknownError,
    Policy,
    StaleFenceError,
    method,
)
from callboard.host.common.limits import REPLY_MS
from callboard.testing import ActorTestCluster, run, settle

HANDOFF = HandoffSettings()


class Cart(Actor):
    """A persistent counter whose `hold` method blocks until the test releases it."""

    doors: ClassVar[dict[str, asyncio.Event]] = {}
    ends: ClassVar[list[str]] = []

    async def on_activate(self) -> None:
        self.count = int(await self.context.load_bytes() or b"0")

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        Cart.ends.append(reason.value)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        Cart.ends.append(f"{name} {payload.decode()}")

    @method
    async def add(self, quantity: int = 1) -> int:
        self.count += quantity
        await self.context.save_bytes(str(self.count).encode())
        return self.count

    @method
    async def fence(self) -> int:
        return self.context.fence

    @method
    async def hold(self, door: str) -> int:
        await Cart.doors.setdefault(door, asyncio.Event()).wait()
        return await self.add()

    @method
    async def remind(self, due_ms: int) -> None:
        await self.context.remind("r", due_ms=due_ms, payload=b"now")


@pytest.fixture(autouse=True)
def reset_cart() -> None:
    Cart.doors, Cart.ends = {}, []


@pytest.mark.slow
def test_package_docstring_example_runs() -> None:
    text = inspect.getdoc(callboard.testing) or ""
    lines = text.splitlines()
    example = "\n".join(line for line in lines if line.startswith("    ") or not line)
    names: dict[str, Any] = {}
    exec(compile(textwrap.dedent(example), "example", "exec"), names)  # noqa: S102
    asyncio.run(names["test_a_cart_survives_its_host"]())


@pytest.mark.slow
async def test_actors_fail_over_after_lease_expires() -> None:
    async with ActorTestCluster(actors=[Cart], hosts=2) as cluster:
        cart = cluster.client.actor(Cart, "alice", timeout_ms=60_000)
        await cart.add()
        before = await cart.fence()
        held = asyncio.ensure_future(cart.hold("never"))
        await settle()
        await cluster.kill(cluster.owner(Cart, "alice"))
        with pytest.raises(OutcomeUnknownError):
            await held
        began_ms = cluster.clock.now_ms()
        waiting = asyncio.ensure_future(cart.add())
        await cluster.advance(HANDOFF.failure_timeout_ms - HANDOFF.lease_ms - 1)
        assert not waiting.done(), "the dead host could still have been serving"
        assert await await_task(waiting) == 2
        assert cluster.clock.now_ms() - began_ms >= HANDOFF.failure_timeout_ms - HANDOFF.tick_ms
        assert await cart.fence() > before


def test_a_killed_host_does_nothing_when_the_test_ends(caplog: pytest.LogCaptureFixture) -> None:
    class Closing(Actor):
        @method
        async def wait(self) -> AsyncIterator[int]:
            yield 1
            await asyncio.sleep(5)

        @method
        async def work(self) -> None:
            try:
                await asyncio.sleep(5)
            finally:
                await self.context.save_bytes(b"late")

    store = MemoryStore()

    async def kill() -> None:
        async with ActorTestCluster(actors=[Closing], store=store) as cluster:
            results = cluster.client.actor(Closing, "a").wait()
            await anext(results)
            working = asyncio.ensure_future(cluster.client.actor(Closing, "b").work())
            await settle()
            await cluster.kill(cluster.owner(Closing, "a"))
            await asyncio.gather(working, return_exceptions=True)

    run(kill())
    assert asyncio.run(store.list_actors(ActorQuery("default", "Closing"))) == ()
    assert not [record for record in caplog.records if record.name == "asyncio"]


async def test_enum_ids_and_names_reach_the_actor_as_strings() -> None:
    class Named(Actor):
        @method
        async def id_type(self) -> str:
            await self.context.remind(DeactivationReason.IDLE, due_ms=1000)
            (reminder,) = await self.context.reminders()
            return f"{type(self.context.actor_id).__name__} {type(reminder.name).__name__}"

        async def on_reminder(self, name: str, payload: bytes) -> None: ...

    async with ActorTestCluster(actors=[Named]) as cluster:
        (host,) = cluster.hosts.values()
        assert await host.client.actor(Named, DeactivationReason.IDLE).id_type() == "str str"


async def await_task(task: asyncio.Task[int]) -> int:
    return await task


async def test_nested_calls_inherit_the_deadline_of_their_turn() -> None:
    ends_ms: list[int] = []

    class Asks(Actor):
        @method
        async def ask(self, cart: str) -> None:
            host = cluster.hosts[cluster.owner(Asks, self.context.actor_id)]
            try:
                await host.client.actor(Cart, cart).hold("never")
            finally:
                ends_ms.append(cluster.clock.now_ms() - began_ms)

    async with ActorTestCluster(actors=[Cart, Asks], hosts=2) as cluster:
        names = {cluster.owner(Cart, f"c{number}"): f"c{number}" for number in range(9)}
        assert len(names) == 2
        for cart in names.values():  # one in the same host, one in another
            began_ms = cluster.clock.now_ms()
            with suppress(CallError):
                await cluster.client.actor(Asks, "a", timeout_ms=700).ask(cart)
            await settle()
        assert ends_ms == [700 - 2 * REPLY_MS] * 2, "each nested call ends a little earlier"


@pytest.mark.slow
async def test_isolated_host_stops_and_is_fenced() -> None:
    store = MemoryStore()
    async with ActorTestCluster(actors=[Cart], hosts=2, store=store) as cluster:
        cart = cluster.client.actor(Cart, "alice", timeout_ms=60_000)
        await cart.add()
        owner = cluster.owner(Cart, "alice")
        fence, old = await cart.fence(), cluster.hosts[owner]
        await cluster.isolate(owner)
        assert await cart.add() == 2, "the lease should still be valid"
        await cluster.advance(HANDOFF.lease_ms)
        assert len(old._runtime.table) == 0
        assert old._runtime.stats.deactivations == {"lease": 1}
        assert await cart.add() == 3
        assert cluster.owner(Cart, "alice") != owner
        (key,) = store._values
        with pytest.raises(StaleFenceError):
            await store.commit(Commit(key, b"late", expected_version=3, fence=fence))
        await cluster.rejoin(owner)
        assert await cart.add() == 4


@pytest.mark.slow
async def test_reminders_run_on_virtual_time() -> None:
    async with ActorTestCluster(actors=[Cart], hosts=2) as cluster:
        await cluster.client.actor(Cart, "alice").remind(600_000)
        await cluster.advance(300_000)
        await cluster.kill(cluster.owner(Cart, "alice"))
        await cluster.advance(299_999)
        assert "r now" not in Cart.ends
        await cluster.advance(1)
        assert Cart.ends[-1] == "r now"
        assert await cluster.run(asyncio.sleep(599, "before the end")) == "before the end"
        with pytest.raises(TimeoutError):
            await cluster.run(asyncio.Event().wait())


async def run_scenario() -> list[object]:
    """Run a scenario with calls, a crash and a move, and return its results and timing."""
    seen: list[object] = []
    Cart.ends = []
    async with ActorTestCluster(actors=[Cart], hosts=3) as cluster:
        start_ms = cluster.clock.now_ms()
        for name in "abcdef":
            cart = cluster.client.actor(Cart, name, timeout_ms=60_000)
            seen.append((await cart.add(), await cart.fence(), cluster.owner(Cart, name)))
        await cluster.kill("host-2")
        calls = [cluster.client.actor(Cart, name, timeout_ms=60_000).add() for name in "abcdef"]
        seen += await asyncio.gather(*calls)
        seen.append(await cluster.move(Cart, "a"))
        seen.append(cluster.clock.now_ms() - start_ms)
        seen.append(cluster.activations())
        seen.append(await cluster.client.actor(Cart, "a").fence())
    return [*seen, *Cart.ends]


@pytest.mark.slow
async def test_runs_are_deterministic() -> None:
    assert await run_scenario() == await run_scenario()


async def test_randomness_depends_only_on_the_seed() -> None:
    async def start_ms(seed: int) -> int:
        async with ActorTestCluster([Cart], seed=seed, latency_ms=(1, 100)) as cluster:
            return cluster.clock.now_ms()

    assert await start_ms(1) == await start_ms(1) != await start_ms(2)


class WithoutOwnership:
    """A custom store that lacks the ownership methods. It is also falsy, because its length is 0."""

    open = load = commit = save_reminder = load_reminder = delete_reminder = list_reminders = close = MemoryStore.open

    def __len__(self) -> int:
        return 0


@pytest.mark.slow
async def test_usage_errors_are_reported() -> None:
    with pytest.raises(TypeError, match=r"store WithoutOwnership lacks get_ownership, set_ownership, .*: implement"):
        ActorTestCluster(actors=[Cart], store=WithoutOwnership())  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"store WithoutOwnership lacks get_ownership, set_ownership, .*: implement"):
        Host(listen="127.0.0.1:0", cluster="127.0.0.1:1", actors=[Cart], store=WithoutOwnership())  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="actors is empty"):
        ActorTestCluster(actors=[])
    with pytest.raises(ValueError, match="latency_ms is 1: expected"):
        ActorTestCluster(actors=[Cart], latency_ms=1)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="hosts is 0"):
        ActorTestCluster(actors=[Cart], hosts=0)
    with pytest.raises(ValueError, match="'slot_bits' must be <= 16: 40"):
        ActorTestCluster(actors=[Cart], slot_bits=40)
    with pytest.raises(ValueError, match="lease 10 ms is not above"):
        ActorTestCluster(actors=[Cart], handoff=HandoffSettings(lease_ms=10))
    with pytest.raises(ValueError, match="max isolation 10 ms is not above"):
        ActorTestCluster(actors=[Cart], policy=Policy.EVENTUAL, handoff=HandoffSettings(max_isolation_ms=10))
    async with ActorTestCluster(actors=[Cart], calls=CallSettings(timeout_ms=100)) as cluster:
        with pytest.raises(LookupError, match="there is no host 'host-9'; running hosts: host-1"):
            await cluster.kill("host-9")
        with pytest.raises(ValueError, match="Cart/alice cannot move: host-1 is the only host"):
            await cluster.move(Cart, "alice")
        with pytest.raises(ValueError, match="host-1 is already running"):
            await cluster.add_host("host-1")
        await cluster.kill("host-1")
        with pytest.raises(NotServedError, match=r"host host-1 at host-1:.*Connection refused"):
            await cluster.client.actor(Cart, "alice").add()
        with pytest.raises(TimeoutError, match=r"600000 ms of virtual time waiting until .*never happens"):
            await cluster.until(lambda: False, "never happens")
        with pytest.raises(TypeError, match="until cannot await its condition"):
            await cluster.until(cluster.client.actor(Cart, "alice").add)  # type: ignore[arg-type]


async def test_wrong_arguments_fail_at_runtime_and_in_mypy() -> None:
    # If mypy accepts one of these calls, its ignore comment becomes unused and `make lint` fails.
    async with ActorTestCluster(actors=[Cart]) as cluster:
        cart = cluster.client.actor(Cart, "alice")
        with pytest.raises(BadCallError, match="too many positional arguments"):
            await cart.add(1, 2)  # type: ignore[call-arg]
        with pytest.raises(BadCallError, match="Expected `int`, got `str`"):
            await cart.add("two")  # type: ignore[arg-type]
        _: str = await cart.add()  # type: ignore[assignment]


@pytest.mark.slow
async def test_stop_waits_for_leave_timeout() -> None:
    async with ActorTestCluster([Cart], leave_timeout_ms=700_000) as cluster:
        held = asyncio.ensure_future(cluster.client.actor(Cart, "a", timeout_ms=700_000).hold("door"))
        await cluster.until(lambda: "door" in Cart.doors)
        asyncio.get_running_loop().call_later(650, Cart.doors["door"].set)
        await cluster.stop("host-1")
        assert await held == 1


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [2, 3])
async def test_each_move_takes_an_actor_to_another_host(hosts: int) -> None:
    async with ActorTestCluster([Cart], hosts=hosts) as cluster:
        for name in "fffaaabc":
            assert cluster.owner(Cart, name) != await cluster.move(Cart, name)
