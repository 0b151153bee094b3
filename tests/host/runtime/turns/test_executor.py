"""Tests call chains, reentrancy and the order of turns."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from callboard.host import ActorFailedError, BadCallError, ReentrancyError
from callboard.host.common.invocation import CHAIN_MAX, Chain, Invocation
from callboard.host.stores.base import ID_BYTES_MAX
from tests.support.single_host import assert_failed_with
from tests.support.worker import Circle, Straight, Worker, make_host

pytestmark = pytest.mark.virtual_time


async def test_only_reentrant_actors_accept_call_cycles() -> None:
    host = make_host()
    assert await host.actor(Circle).ring(3) == 3
    too_deep = await host.begin(host.actor(Circle).ring(6))
    assert_failed_with(too_deep, ActorFailedError, "ReentrancyError: Circle/a is called at depth 5; the limit is 4")
    rejected = await host.begin(host.actor(Straight).ring())
    assert_failed_with(rejected, ActorFailedError, "ReentrancyError: call cycle: Straight/a is waiting for this call")
    assert ReentrancyError.definite
    assert await host.actor(Straight).quick() == "quick", "the actor is stuck"


async def test_oversized_call_chains_and_ids_are_rejected() -> None:
    host = make_host()

    def call(actor_id: str, chain: Chain) -> Coroutine[Any, Any, bytes]:
        deadline_ms = host.clock.now_ms() + 5000
        return host._runtime.dispatcher.call(Invocation("Straight", actor_id, "quick", b"\x80", deadline_ms, chain))

    longest = ("Straight/b",) * CHAIN_MAX
    assert await call("a" * ID_BYTES_MAX, Chain("c", 1, longest))
    endless = await host.begin(call("a", Chain("c", 1, (*longest, "Straight/b"))))
    assert_failed_with(endless, ReentrancyError, "1001 turns wait for this call; the limit is 1000")
    nameless = await host.begin(call("a" * (ID_BYTES_MAX + 1), Chain()))
    assert_failed_with(nameless, BadCallError, "an actor id has 1025 characters; the limit is 1024")


async def test_eager_task_factory_does_not_start_turn_synchronously() -> None:
    # The factory runs the coroutine's first step, as an eager task does, and looks at the turn afterwards.
    began: list[bool] = []

    def factory(loop: asyncio.AbstractEventLoop, steps: Any, **options: Any) -> asyncio.Task[Any]:
        if steps.__qualname__ == "TurnExecutor._run_turn":
            steps.send(None)
            began.append(steps.cr_frame is None or steps.cr_frame.f_locals["turn"].task is not None)
        return asyncio.Task(steps, loop=loop, **options)

    host = make_host()
    asyncio.get_running_loop().set_task_factory(factory)
    await host.actor(Worker).stop_ticking()
    assert began == [False]
