"""Tests that a refusal names its cause and remedy where SQLite, click or a summary would hide them."""

import asyncio
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from callboard.cli.dev import _find_state_home
from callboard.cli.main import main
from callboard.host import Router, SqliteStore
from harness.cluster.processes import DEADLINE_S, ENVIRONMENT
from tests.support.replicas import run_replica

STRANGER = 61_002
OPEN_STORE = """
import asyncio, sys
from callboard.host import SqliteStore
asyncio.run(SqliteStore(sys.argv[1]).open())
"""


async def run_as_stranger(*arguments: str) -> str:
    """Run Python as another user, and return its output on one line."""
    result = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, *arguments],
        user=STRANGER,
        group=STRANGER,
        extra_groups=[],
        cwd="/",
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    return " ".join((result.stdout + result.stderr).split())


@pytest.fixture
async def stranger() -> None:
    if os.geteuid() != 0:
        pytest.skip("only root can act as another user")
    try:
        problem = await run_as_stranger("-c", "import callboard, click")
    except PermissionError as error:
        problem = str(error)
    if problem:
        pytest.skip("other users cannot read this checkout or its Python")


@pytest.fixture
async def store_file() -> AsyncIterator[Path]:
    with tempfile.TemporaryDirectory() as name:  # pytest's own directories are private
        os.chmod(name, 0o755)  # noqa: PTH101, S103
        store = SqliteStore(Path(name) / "state.db")
        await store.open()
        await store.close()
        yield store.path


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.usefixtures("stranger")
async def test_a_private_store_names_its_owner_and_the_remedy(store_file: Path) -> None:
    listing = ("-m", "callboard", "actor", "list", "Cart", f"--store={store_file}")
    remedy = "state.db, which belongs to uid 0. Run this as its owner, or change the file's mode"
    assert f"uid {STRANGER} may not read {remedy}" in await run_as_stranger(*listing)
    assert f"may not write {remedy}" in await run_as_stranger("-c", OPEN_STORE, str(store_file))

    await asyncio.to_thread(store_file.chmod, 0o644)
    assert "No actors of default/Cart" in await run_as_stranger(*listing)
    change = ("-m", "callboard", "store", "change-id", "--yes", f"--store={store_file}")
    assert f"may not write {remedy}" in await run_as_stranger(*change)

    await asyncio.to_thread(store_file.parent.chmod, 0o700)
    assert "may not enter its directory. Run this as the store's owner" in await run_as_stranger(*listing)


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells which user owns a socket")
@pytest.mark.usefixtures("stranger")
async def test_doctor_tells_a_rejection_from_silence() -> None:
    async with run_replica() as replica:
        address = f"--address=127.0.0.1:{replica.grpc_port}"
        output = await run_as_stranger("-m", "callboard", "doctor", address, "--timeout=1m")
    assert output.startswith("A replica rejected this command, so the cluster's status is unknown. 1. ")


def test_a_comment_in_a_repeatable_variable_issues_no_certificates(tmp_path: Path) -> None:
    arguments = ["certificates", str(tmp_path / "certs")]
    result = CliRunner().invoke(main, arguments, env={"CALLBOARD_CERTIFICATES_OPERATOR": "ada # not bob"})
    assert (result.exit_code, "# does not start a comment" in result.output) == (2, True)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["orders\N{ZERO WIDTH SPACE}", "\N{BYTE ORDER MARK}orders"])
def test_an_invisible_character_names_no_new_namespace(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CALLBOARD_NAMESPACE", name)
    with pytest.raises(ValueError, match="it has an invisible character"):
        Router()


@pytest.mark.parametrize(("form", "cause"), [('"{}"', "quotes"), ("{}\r", "carriage return"), ("{} # disk", "comment")])
def test_a_typo_names_no_new_state_home(form: str, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", form.format(tmp_path))
    with pytest.raises(click.UsageError, match=f"XDG_STATE_HOME = .*{cause}"):
        _find_state_home()
