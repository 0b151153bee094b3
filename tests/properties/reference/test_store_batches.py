"""Runs the machine of batch_machine.py on both SQL stores."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test

from callboard.host import PostgresStore, SqliteStore, StateStore
from harness.cluster.postgres import PostgresServer
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.reference.batch_machine import ACTORS, BatchMachine, Operation
from tests.support.machines import assert_finds

pytestmark = pytest.mark.slow


@pytest.fixture
def machine(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[[], BatchMachine]]:
    store: StateStore
    if kind == "sqlite":
        store = SqliteStore(tmp_path / "state.db", timeout_ms=60_000)
    else:
        store = PostgresStore(request.getfixturevalue("database_server").new_database(), timeout_ms=60_000)
    with asyncio.Runner() as runner:
        runner.run(store.open())
        yield lambda: BatchMachine(runner, store)
        runner.run(store.close())


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
@pytest.mark.hypothesis
def test_batches_are_serializable(machine: Callable[[], BatchMachine]) -> None:
    limits = settings(max_examples=settings().max_examples // 2, stateful_step_count=8)
    run_state_machine_as_test(machine, settings=limits)  # type: ignore[arg-type]  # any factory works


@pytest.mark.parametrize("kind", ["postgres"])
@pytest.mark.catches("batch_uses_one_namespace")
def test_batched_request_in_the_wrong_namespace_is_detected(machine: Callable[[], BatchMachine]) -> None:
    assert_finds(machine, "batch_uses_one_namespace", "no order explains")


@pytest.mark.catches("update_ignores_token")
def test_update_that_ignores_the_fencing_token_is_detected(database_server: PostgresServer) -> None:
    store = PostgresStore(database_server.new_database(), timeout_ms=60_000)
    with asyncio.Runner() as runner, inject_bug(BUGS["update_ignores_token"]):  # `open` installs the functions
        runner.run(store.open())
        try:
            machine = BatchMachine(runner, store)
            machine.run_batches([[Operation("load", ACTORS[0], "x", 2, 1, None)]])
            with pytest.raises(AssertionError, match="FenceMonotonic"):
                machine.resume_former_owners()
        finally:
            runner.run(store.close())
