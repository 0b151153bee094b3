"""Tests that tla/check takes models in the styles in which their authors publish them."""

import os
from pathlib import Path

import pytest

from tests.support.tla_check import check, write_model

pytestmark = pytest.mark.slow
needs_bundled_tlc = pytest.mark.skipif("TLA2TOOLS_JAR" in os.environ, reason="describes the bundled TLC")

TOGGLE = "Init == x = TRUE\nNext == x' = ~x\nHolds == x \\in BOOLEAN\nBreaks == x\nShown == [y |-> x]"


@pytest.mark.parametrize(("invariant", "code"), [("Holds", 0), ("Breaks", 12)])
def test_a_configuration_with_another_name_and_an_alias(tmp_path: Path, invariant: str, code: int) -> None:
    write_model(tmp_path / "Own", TOGGLE, f"INIT Init NEXT Next ALIAS\n  Shown INVARIANT {invariant}")
    (tmp_path / "Own.cfg").rename(tmp_path / "Small model.cfg")
    assert f"tla/check {tmp_path}/Own.tla {tmp_path}/Small\\ model.cfg" in check(tmp_path, "Own.tla").stderr
    assert "pass both" in check(tmp_path, "Small model.cfg").stderr
    assert check(tmp_path, "Own.tla", "Small model.cfg").returncode == code


@pytest.mark.parametrize(
    ("text", "config", "passes"),
    [
        ("ASSUME TRUE", "", True),
        ("ASSUME FALSE", "", False),
        ("One == 1", "", False),
        ("ASSUME TRUE F == FALSE", "INVARIANT F", False),
    ],
)
def test_a_module_without_states_passes_only_for_assumptions(
    tmp_path: Path, text: str, config: str, *, passes: bool
) -> None:
    (tmp_path / "Facts.tla").write_text(f"---- MODULE Facts ----\n{text}\n====\n")
    (tmp_path / "Facts.cfg").write_text(config)
    done = check(tmp_path, "Facts.tla")
    assert (done.returncode == 0, "Its assumptions hold" in done.stdout) == (passes, passes)


@needs_bundled_tlc
def test_what_this_tlc_lacks_is_named(tmp_path: Path) -> None:
    write_model(tmp_path / "Own", TOGGLE, "INIT Init NEXT Next POSTCONDITION Holds")
    done = check(tmp_path, "Own.tla")
    assert done.returncode == 2
    assert "lacks POSTCONDITION" in done.stderr
    assert "TLA2TOOLS_JAR" in done.stderr

    write_model(tmp_path / "Own", f"INSTANCE SequencesExt\n{TOGGLE}", "INIT Init NEXT Next")
    done = check(tmp_path, "Own.tla")
    assert done.returncode != 0
    assert "there is no module SequencesExt" in done.stdout
    assert "TLA2TOOLS_JAR" in done.stdout
