"""Tests `callboard new`."""

from pathlib import Path

from click.testing import CliRunner

from callboard.cli.main import main


def test_new_creates_parent_directories(tmp_path: Path) -> None:
    assert CliRunner().invoke(main, ["new", str(tmp_path / "projects" / "shop")]).exit_code == 0
