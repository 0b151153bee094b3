"""`make verify` reports every part truthfully, and its commands are valid at every size."""

import shlex
import sys
from importlib import import_module
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from callboard.host.stores.postgres.store import SERVER_VERSION_MIN
from harness.tools.compatibility import VARIANTS, read_lower_bounds
from harness.tools.verify import REPOSITORY, SIZES, Part, main, plan_parts, run_parts


@pytest.mark.slow
def test_a_failure_is_reported_and_later_parts_still_run(tmp_path: Path) -> None:
    parts = [
        Part("bad", "a", 1, ["no_such_module", "this"]),
        Part("absent", "b", 1, ["no_such_module"], needs="NO_SUCH_BINARY"),
        Part("good", "c", 1, ["this"]),
    ]
    assert not run_parts(parts, "smoke", tmp_path)
    summary = (tmp_path / "summary.md").read_text()
    for text in ("bad | a | FAILED", "absent | b | not run: NO_SUCH_BINARY", "good | c | passed", "No module named"):
        assert text in summary
    assert run_parts(parts[1:], "smoke", tmp_path)


def test_an_unknown_part_is_rejected() -> None:
    result = CliRunner().invoke(main, ["slow,typo"])
    assert result.exit_code == 2
    assert "unknown part 'typo'" in result.output


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_each_command_accepts_its_arguments(size: str) -> None:
    for name, *arguments in (shlex.split(command) for part in plan_parts(size, 2) for command in part.commands):
        if name == "pytest":
            assert all((REPOSITORY / each).exists() for each in arguments if each.startswith("tests/"))
            continue
        module = import_module(f"{name}.__main__" if hasattr(import_module(name), "__path__") else name)
        (command,) = (each for each in vars(module).values() if isinstance(each, click.Command))
        command.make_context(name, arguments)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/no/such/etcd", sys.executable])
def test_a_missing_or_wrong_program_is_not_run(path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CALLBOARD_ETCD_3_7", path)
    commands = ["harness.tools.compatibility etcd-3.7", "this"]
    assert not run_parts(
        [Part("partly", "a", 1, commands), Part("bad", "b", 1, ["no_such_module", *commands])], "smoke", tmp_path
    )
    summary = (tmp_path / "summary.md").read_text()
    assert "partly | a | not run: etcd-3.7" in summary
    assert "bad | b | FAILED" in summary


def test_declared_versions_are_tested_and_documented() -> None:
    assert f"postgresql-{SERVER_VERSION_MIN}" in VARIANTS
    page = (REPOSITORY / "spec/guide/compatibility.md").read_text()
    for name, lowest in read_lower_bounds().items():
        assert f"| {name} | {lowest} |" in page
    for variant in VARIANTS.values():
        assert variant.program is None or variant.program.version in page
        assert all((REPOSITORY / each).exists() for each in variant.tests.split() if each.startswith("tests/"))
