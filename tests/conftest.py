"""Shared hooks and fixtures. HYPOTHESIS_PROFILE=nightly generates 100 times as many examples."""

import asyncio
import gc
import inspect
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Sequence
from typing import Any

import pytest
import structlog
import uvloop
from hypothesis import HealthCheck, Phase, Verbosity, settings

from callboard.testing.virtual_time import VirtualLoop
from harness.cluster.postgres import PostgresServer
from harness.cluster.programs import MissingProgramError
from tests.support import leaks

# Background jobs of a shell ignore Ctrl-C, and the tests' subprocesses would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Commands that run in this process configure structlog. A logger that had cached an earlier configuration would escape
# `capture_logs` in all later tests.
_configure = structlog.configure
structlog.configure = lambda **options: _configure(**options | {"cache_logger_on_first_use": False})

_EXCLUDED = pytest.StashKey[int]()
_SLOW = [HealthCheck.too_slow, HealthCheck.data_too_large]

pytest_plugins = ["harness.faults.pytest_plugin", "tests.support.claims"]
# So that their assertions print the compared values.
pytest.register_assert_rewrite("tests.support.consensus.conformance", "tests.support.transcripts")

# Where CI is set, Hypothesis would always draw the same examples. Ours are random without --hypothesis-seed.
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
settings.register_profile("no-shrinking", settings.get_profile("usual"), phases=[Phase.explicit, Phase.generate])
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "usual"))


def _is_not_stream_reset(record: logging.LogRecord) -> bool:
    """Drop asyncio's log of a stream that was reset while nobody awaited `wait_closed`.

    asyncio means to suppress it, but fails if the garbage collector finalizes the future before its protocol. That
    happens during some later test, which would find the record in its `caplog`.
    """
    is_reset = record.exc_info is not None and isinstance(record.exc_info[1], ConnectionResetError)
    return not (is_reset and record.getMessage().startswith("Future exception was never retrieved"))


logging.getLogger("asyncio").addFilter(_is_not_stream_reset)


def pytest_deselected(items: Sequence[pytest.Item]) -> None:
    """Count the slow tests that this session excludes."""
    for item in items:
        if item.get_closest_marker("slow") and not {"live", "control"} & {each.name for each in item.iter_markers()}:
            count = item.config.stash[_EXCLUDED] = item.config.stash.get(_EXCLUDED, 0) + 1
            getattr(item.config, "workeroutput", {})["slow_excluded"] = count


def pytest_testnodedown(node: Any) -> None:
    """Take the count from a pytest-xdist worker: only workers collect tests, and each collects all of them."""
    if count := getattr(node, "workeroutput", {}).get("slow_excluded"):
        node.config.stash[_EXCLUDED] = count


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if "not slow" in config.option.markexpr and _EXCLUDED in config.stash:
        terminalreporter.write_line(f"Slow tests excluded: {config.stash[_EXCLUDED]}. Run them: make test-slow")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Disable garbage collection while tests are imported. It would take a fifth of the time and free little."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.set_threshold(20_000)  # with the default threshold, the garbage collector scans all modules too often
        gc.enable()


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Choose the event loop. `virtual_time` tests use the virtual loop, and `also_on_uvloop` tests run twice."""
    if item.get_closest_marker("also_on_uvloop"):
        return {"real": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
    if item.get_closest_marker("virtual_time") is None:
        return {"real": asyncio.new_event_loop}
    return {"virtual": VirtualLoop}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Report a test that raises MissingProgramError as skipped. If CI is set, the test fails instead."""
    report = yield
    if call.excinfo is not None and isinstance(call.excinfo.value, MissingProgramError) and not os.environ.get("CI"):
        report.outcome = "skipped"
        report.longrepr = (str(item.path), 1, f"Skipped: {call.excinfo.value}")  # one line for each file
    return report


@pytest.fixture(scope="session")
def database_server() -> Iterator[PostgresServer]:
    """A PostgreSQL server shared by this process's tests. A test that stops the server must restart it."""
    with PostgresServer() as server:
        yield server


def _uses_postgres(item: pytest.Function) -> bool:
    """Also inspect the parameters, because tests parametrized by store request the server only when they run."""
    values = item.callspec.params.values() if hasattr(item, "callspec") else ()
    names = {each for each in values if isinstance(each, str)}
    return "database_server" in item.fixturenames or not names.isdisjoint({"postgres", "pgbouncer"})


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark PostgreSQL tests as slow. Make `nothing_left` each async test's first fixture, so that it ends last."""
    if isinstance(item, pytest.Function) and _uses_postgres(item):
        item.add_marker("database")
        item.add_marker("slow")
    if isinstance(item, pytest.Function) and inspect.iscoroutinefunction(item.obj):
        item.fixturenames = ["nothing_left", *item.fixturenames]


@pytest.fixture
async def nothing_left() -> AsyncIterator[None]:
    """Run the test's cleanup functions, then fail if callboard leaked a task, timer or permit."""
    leaks.stops.set([])
    with leaks.track_permits() as list_held:
        yield
    for stop in reversed(leaks.stops.get()):
        await stop()
    left = await leaks.find_leaks()
    assert not left, f"leaked {left}: either the test lacks a cleanup (`at_end`), or the code does not cancel these"
    await leaks.wait_until_released(list_held)
