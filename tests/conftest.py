"""Hypothesis profiles of the whole suite: `usual`, and `nightly` where HYPOTHESIS_PROFILE says so.

`mutants` is for `harness.checking.mutation`: the same examples each time, and a failure ends the test at once.
With `fixed` Hypothesis draws nothing.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import logging
import os
import signal
import traceback
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, Phase, Verbosity, settings

from harness.cluster.programs import MissingError
from tests.samples import sample
from tests.support import leaks as leftovers

if TYPE_CHECKING:
    from harness.cluster.postgres import PostgresServer

# Shells have their background jobs ignore Ctrl-C, and the processes of tests would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

_SLOW = [HealthCheck.too_slow, HealthCheck.data_too_large]

pytest_plugins = ["harness.faults.pytest_plugin"]

# Where CI is set, Hypothesis would always draw the same examples. Ours follow --hypothesis-seed, one for each commit.
settings.register_profile(
    "usual", deadline=None, max_examples=50, derandomize=False, print_blob=True, suppress_health_check=_SLOW
)
settings.register_profile(
    "nightly",
    deadline=None,
    max_examples=5000,
    derandomize=False,
    print_blob=True,
    verbosity=Verbosity.normal,
    suppress_health_check=_SLOW,
)
settings.register_profile(
    "mutants",
    deadline=None,
    max_examples=50,
    derandomize=True,
    database=None,
    phases=[Phase.explicit, Phase.generate],
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)
settings.register_profile("fixed", settings.get_profile("mutants"), phases=[Phase.explicit])
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "usual"))


def _format_without_parsing(record: logging.LogRecord) -> bool:
    """Format asyncio's log of an unretrieved exception without carets (^^^) or chained causes. Keeps every record.

    Python parses source lines to place carets. If the garbage collector frees a failed task while pytest parses a
    module, the nested parse makes Python 3.11.2 raise "SystemError: AST constructor recursion depth mismatch".
    """
    if record.exc_info and "exception was never retrieved" in record.getMessage():
        frames = traceback.extract_tb(record.exc_info[2])
        places = [(each.filename, each.lineno or 0, each.name, each.line) for each in frames]
        record.exc_text = "".join(traceback.format_list(places) + traceback.format_exception_only(record.exc_info[1]))
    return True


logging.getLogger("asyncio").addFilter(_format_without_parsing)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", type=int, metavar="NUMBER", help="chooses a quarter of the tests marked `sampled`")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out the tests with the marker `sampled` that `--sample` does not choose."""
    marked = [item for item in items if item.get_closest_marker("sampled")]
    left_out = set(marked) - set(sample(marked, config))
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Importing all tests leaves little garbage, and looking for it would take a fifth of the time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.set_threshold(20_000)  # with the default threshold, the garbage collector scans all modules too often
        gc.enable()


@pytest.hookimpl(optionalhook=True)  # sessions that judge mutants run without the plugin for asyncio
def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Tests with the marker `virtual_time` need no real time."""
    if item.get_closest_marker("virtual_time") is None:
        return {"real": asyncio.new_event_loop}
    from callboard.testing.virtual_time import VirtualLoop  # not in sessions that judge mutants of what it imports

    return {"virtual": VirtualLoop}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Skip a test that raises MissingError, so that the summary names it; where CI is set, the test has failed."""
    report = yield
    if call.excinfo is not None and isinstance(call.excinfo.value, MissingError) and not os.environ.get("CI"):
        report.outcome = "skipped"
        report.longrepr = (str(item.path), 1, f"Skipped: {call.excinfo.value}")  # one line for each file
    return report


@pytest.fixture(scope="session")
def database_server() -> Iterator[PostgresServer]:
    """PostgreSQL for all tests of this process. A test that stops it starts it again."""
    from harness.cluster.postgres import PostgresServer  # not in sessions that judge mutants of what it imports

    with PostgresServer() as server:
        yield server


def pytest_itemcollected(item: pytest.Item) -> None:
    """Give each async test `nothing_left` as its first fixture, which ends last."""
    if isinstance(item, pytest.Function) and inspect.iscoroutinefunction(item.obj):
        item.fixturenames = ["nothing_left", *item.fixturenames]


@pytest.fixture
async def nothing_left() -> AsyncIterator[None]:
    """Fail if callboard has a task or timer left when the test has stopped all that it began."""
    leftovers.stops.set([])
    yield
    for stop in reversed(leftovers.stops.get()):
        await stop()
    left = await leftovers.left()
    assert not left, "the test has to stop what it begins (`at_end`), and the code to cancel this when it stops"
