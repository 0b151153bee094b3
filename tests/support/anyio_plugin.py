"""A pytest plugin that runs each of anyio's async tests on a host, beside a busy actor, on virtual time."""

import asyncio
import gc
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest
from anyio._backends._asyncio import TestRunner

from callboard.host import Actor, method
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import compute
from harness.seeded_bugs import BUGS, inject_bug

TIMEOUT_S = 120


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--in-turn", action="store_true", help="Run each test in a turn instead of a plain task.")
    parser.addoption("--bug", help="The name of a bug to seed.")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    items[:] = [each for each in items if inspect.iscoroutinefunction(each.obj)]
    gc.freeze()  # many of the tests collect garbage


@pytest.fixture(autouse=True)
def wrap_test(pytestconfig: pytest.Config, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    original, options = TestRunner.run_test, pytestconfig.option

    def run_test(runner: TestRunner, test: Callable[..., Awaitable[None]], arguments: dict[str, Any]) -> None:
        runner.get_loop().set_debug(False)  # debug mode would record a stack for each of the cluster's callbacks
        original(runner, run_on_host, {"test": partial(test, **arguments), "in_turn": options.in_turn})

    logging.getLogger("callboard").setLevel(logging.CRITICAL)  # some tests assert that nothing is logged
    monkeypatch.setattr(TestRunner, "run_test", run_test)
    with inject_bug(BUGS[options.bug]) if options.bug else nullcontext():
        yield


async def run_on_host(test: Callable[[], Awaitable[None]], in_turn: bool) -> None:
    errors: list[BaseException] = []
    started = asyncio.Event()

    async def run_test() -> None:
        started.set()
        try:
            await test()
        except BaseException as error:  # noqa: BLE001  # pytest needs the original, not an ActorFailedError
            errors.append(error)

    class Tester(Actor):
        @method
        async def run(self) -> None:
            await run_test()

        @method
        async def stay_busy(self) -> None:
            await started.wait()
            for _ in range(20):
                compute(120)
                await asyncio.sleep(0.1)

    async with ActorTestCluster([Tester], slot_bits=4) as cluster, asyncio.timeout(TIMEOUT_S):
        actor = partial(cluster.client.actor, Tester, timeout_ms=1000 * TIMEOUT_S)
        neighbor = asyncio.ensure_future(actor("neighbor").stay_busy())
        await cluster.advance(10)
        await (actor("test").run() if in_turn else cluster.processes["host-1"].start(run_test()))
        await neighbor
    if errors:
        raise errors.pop()
