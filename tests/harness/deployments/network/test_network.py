"""Tests the checks of the multi-machine suite and the Kubernetes test, which `make verify` runs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from harness.deployments.kubernetes import __main__ as kubernetes
from harness.deployments.network.caller import ACTORS
from harness.deployments.network.history import CheckError, History


def parse(*outcomes: tuple[float, int | str]) -> History:
    """Return a history in which actor 0 has these outcomes, and all others respond every second."""
    calls = [(at, actor, at) for at in range(1, 31) for actor in range(1, ACTORS)]
    lines = map(json.dumps, [*calls, *((at, 0, outcome) for at, outcome in outcomes)])
    return History.parse("\n".join(["a log line", *lines, "[31, 0"]))


def test_short_outage_passes() -> None:
    assert parse((10, 1), (12, "failed"), (20, 3)).check(0, 30) == "332 writes, 1 errors, gap 10.0 s"


@pytest.mark.parametrize(
    ("outcomes", "problem"),
    [
        ([(10, 2), (20, 2)], "a write was lost"),
        ([(5, 1), (25, 2)], "unserved for 20.0 s"),
        ([(10, 1), (20, "failed")], "unserved for 20.0 s; last error: failed"),
        ([], "unserved for 30.0 s"),
    ],
)
def test_lost_write_or_long_outage_is_detected(outcomes: list[tuple[float, int | str]], problem: str) -> None:
    with pytest.raises(CheckError, match=problem):
        parse(*outcomes).check(0, 30)


def test_kubernetes_context_must_be_explicit() -> None:
    result = CliRunner().invoke(kubernetes.main, env={kubernetes.CONTEXT_VARIABLE: None})
    assert (result.exit_code, "name a context" in result.output) == (2, True)


def test_overlay_names_existing_files(tmp_path: Path) -> None:
    kubernetes.write_manifests(directory := tmp_path / "manifests", "registry.test:5000/callboard:new")
    overlay = yaml.safe_load((directory / "kustomization.yaml").read_text())
    assert all((directory / name).exists() for name in overlay["resources"] + overlay["configMapGenerator"][1]["files"])
    assert {(each["newName"], each["newTag"]) for each in overlay["images"]} == {
        ("registry.test:5000/callboard", "new")
    }
