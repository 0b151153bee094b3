"""Tests what the Kubernetes test can show without a cluster."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from harness.deployments.kubernetes import __main__ as kubernetes
from harness.deployments.network.history import CheckError

RECORDED = Path(__file__).with_name("caller.jsonl")
"""The caller's output in the network scenario `tutorial`, in which a host is killed."""


class Replay(kubernetes.Installation):
    """Returns a longer part of the recorded output for each `kubectl logs`, with the counts passed through `alter`."""

    def __init__(self, alter: Callable[[int], int]) -> None:
        calls = map(json.loads, RECORDED.read_text().splitlines())
        self._lines = [json.dumps([at, actor, alter(it) if isinstance(it, int) else it]) for at, actor, it in calls]
        self._lengths = iter((12, 24, 24, 24))  # how many lines the first reads return; later ones return all

    def kubectl(self, *arguments: str, data: bytes = b"") -> bytes:
        assert arguments == ("logs", "caller")
        return "".join(f"{line}\n" for line in self._lines[: next(self._lengths, None)]).encode()


def test_step_accepts_the_recorded_calls(capsys: pytest.CaptureFixture[str]) -> None:
    with Replay(lambda count: count).step("a host is killed"):
        pass
    assert "359 writes, 13 errors" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("alter", "problem"),
    [(lambda count: 2 * count, "a call ran twice"), (lambda count: count - (count > 10), "a write was lost")],
    ids=["repeated", "lost"],
)
def test_step_rejects_wrong_counts(alter: Callable[[int], int], problem: str) -> None:
    with pytest.raises(CheckError, match=problem), Replay(alter).step("a host is killed"):
        pass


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
