"""All calls of a chain share one budget of lost hosts."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from datetime import timedelta
from itertools import count

import msgspec
import pytest

from callboard.host import (
    Actor,
    ActorContext,
    ActorFailedError,
    CallError,
    Client,
    OutcomeUnknownError,
    method,
    persistent,
)
from callboard.host.client import stream
from callboard.host.common.lost_hosts import LostHosts
from callboard.host.serving.stream import ServedCall, ServerCallStream
from callboard.protos.generated.actors_pb2 import InvokeRequest
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import current_process

CRASHED: list[str] = []
HAVE_CRASHED: set[str] = set()


class Step(msgspec.Struct):
    """A call. Its method makes the `nested` calls in parallel, and then `crashes` never, once or always."""

    method: str
    actor_id: str
    nested: list[Step] = []
    crashes: str = "never"
    after_s: float = 0.1
    then: list[Step] = []
    """Calls that follow the nested ones, once two hosts have crashed."""


async def call(client: Client | ActorContext, step: Step) -> None:
    await getattr(client.actor(Link, step.actor_id, idempotency_key=None, timeout_ms=120_000), step.method)(step)


class Link(Actor):
    runs = persistent(int)

    @method(idempotent=timedelta(hours=1))
    async def keyed(self, step: Step) -> None:
        await self._follow(step)

    @method(read_only=True)
    async def read(self, step: Step) -> None:
        await self._follow(step)

    @method
    async def plain(self, step: Step) -> None:
        await self._follow(step)

    @method(interleave=True)
    async def follow(self, steps: list[Step]) -> AsyncIterator[str]:
        for step in steps:
            yield step.actor_id
            await call(self.context, step)

    @method
    async def recover(self, first: Step, second: Step) -> None:
        try:
            await call(self.context, first)
        except CallError:
            await call(self.context, second)

    async def _follow(self, step: Step) -> None:
        calls = (call(self.context, each) for each in step.nested)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        for each in step.then if len(CRASHED) > 1 else ():
            await call(self.context, each)
        for outcome in outcomes:
            if outcome is not None:
                raise outcome
        if step.crashes == "always" or (step.crashes == "once" and step.actor_id not in HAVE_CRASHED):
            await asyncio.sleep(step.after_s)  # the other branches begin meanwhile
            CRASHED.append(current_process().name)
            HAVE_CRASHED.add(step.actor_id)
            current_process().kill()
            await asyncio.sleep(1)


class Fleet(ActorTestCluster):
    def find_ids(self, number: int) -> list[str]:
        """Return the ids of actors on different hosts."""
        ids: dict[str, str] = {}
        for actor_id in map(str, count()):
            ids.setdefault(self.owner(Link, actor_id), actor_id)
            if len(ids) == number:
                break
        return list(ids.values())


@pytest.fixture
async def fleet() -> AsyncIterator[Fleet]:
    CRASHED.clear()
    HAVE_CRASHED.clear()
    async with Fleet([Link], hosts=7, slot_bits=4) as cluster:
        yield cluster


def nest(methods: str, ids: list[str], crashes: str = "always") -> Step:
    """Return a chain of these methods, of which the last one crashes."""
    first, _, rest = methods.partition(" ")
    return Step(first, ids[0], [nest(rest, ids[1:], crashes)]) if rest else Step(first, ids[0], crashes=crashes)


@pytest.mark.parametrize(
    "methods", ["keyed read", "read read read", "keyed keyed keyed keyed", "keyed plain", "keyed plain plain read"]
)
@pytest.mark.slow
async def test_chain_crashes_two_hosts(fleet: Fleet, methods: str) -> None:
    with pytest.raises(CallError) as caught:
        await call(fleet.client, nest(methods, fleet.find_ids(4)))
    await fleet.advance(20_000)
    assert (len(CRASHED), caught.value.definite) == (2, False)


@pytest.mark.parametrize("methods", ["keyed read", "read plain", "plain plain keyed"])
@pytest.mark.slow
async def test_one_crash_is_invisible(fleet: Fleet, methods: str) -> None:
    await call(fleet.client, nest(methods, fleet.find_ids(3), crashes="once"))
    assert len(CRASHED) == 1


@pytest.mark.parametrize("methods", ["keyed read", "keyed plain read read"])
async def test_loss_still_counts_after_the_host_that_saw_it_has_failed(fleet: Fleet, methods: str) -> None:
    ids = fleet.find_ids(len(methods.split()))
    witness = fleet.owner(Link, ids[-2])
    running = asyncio.create_task(call(fleet.client, nest(methods, ids)))
    await fleet.until(lambda: bool(CRASHED))
    await fleet.advance(500)
    await fleet.kill(witness)
    with pytest.raises(OutcomeUnknownError, match="lost 2 hosts"):
        await running
    assert len(CRASHED) == 1


@pytest.mark.parametrize("root", ["keyed", "plain"])
@pytest.mark.parametrize("branch", ["read", "plain keyed"])
@pytest.mark.slow
async def test_parallel_branches_share_the_budget(fleet: Fleet, root: str, branch: str) -> None:
    first, *ids = fleet.find_ids(5)
    with pytest.raises(CallError):
        await call(fleet.client, Step(root, first, [nest(branch, ids[:2]), nest(branch, ids[2:])]))
    await fleet.advance(20_000)
    assert len(CRASHED) == 2


async def test_repeat_that_waits_for_an_owner_stops_when_another_branch_spends_the_budget(fleet: Fleet) -> None:
    root, middle, bad, slow = fleet.find_ids(4)
    branches = [nest("plain read", [middle, bad]), Step("plain", slow, crashes="always", after_s=0.5)]
    with pytest.raises(ActorFailedError, match="because its chain of calls has lost 2 hosts"):
        await call(fleet.client, Step("plain", root, branches))
    assert len(CRASHED) == 2


async def test_repeat_is_cancelled_before_it_makes_further_calls(fleet: Fleet) -> None:
    root, middle, first, second, late = fleet.find_ids(5)
    delayed = Step("plain", late, crashes="always")
    repeated = Step("keyed", middle, [Step("plain", first, crashes="once")], then=[delayed])
    with pytest.raises(ActorFailedError, match=r"repeat of Link\.keyed was cancelled"):
        await call(fleet.client, Step("plain", root, [repeated, Step("plain", second, crashes="once", after_s=0.5)]))
    await fleet.advance(20_000)
    assert len(CRASHED) == 2


async def test_method_can_still_call_after_the_budget_is_spent(fleet: Fleet) -> None:
    root, bad = fleet.find_ids(2)
    crash = Step("read", bad, crashes="always")
    await fleet.client.actor(Link, root, timeout_ms=120_000).recover(crash, Step("plain", bad))
    assert len(CRASHED) == 2


async def test_each_call_of_a_subscription_has_its_own_budget(fleet: Fleet) -> None:
    root, *ids = fleet.find_ids(4)
    steps = [Step("read", each, crashes="once") for each in ids]
    async with aclosing(fleet.client.actor(Link, root).follow(steps)) as results:
        assert [each async for each in results] == ids
    assert len(CRASHED) == 3


async def test_losses_behind_a_host_without_notices_count_through_its_errors(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ServedCall, "share_lost_hosts", lambda _: LostHosts())
    monkeypatch.setattr(ServerCallStream, "_record_losses", lambda *_: None)
    with pytest.raises(OutcomeUnknownError, match="lost 2 hosts"):
        await call(fleet.client, nest("keyed plain plain", fleet.find_ids(3)))
    assert len(CRASHED) == 2


async def test_caller_that_does_not_ask_for_notices_gets_none(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    original = stream.CallStream.call
    replies = []

    async def call_without_sharing(self: stream.CallStream, request: InvokeRequest, timeout_ms: int, *_: object):
        replies.append(await original(self, request, timeout_ms))
        return replies[-1]

    monkeypatch.setattr(stream.CallStream, "call", call_without_sharing)
    monkeypatch.setattr(stream, "_INTERIM_REPLIES", {"streamed"})
    await call(fleet.client, nest("plain plain read", fleet.find_ids(3), crashes="once"))
    assert {reply.WhichOneof("outcome") for reply in replies} <= {"result", "failure"}
    assert len(CRASHED) == 1
