"""Runs tla/check on the models of a test."""

import subprocess
from pathlib import Path

CHECK = Path(__file__).parents[2] / "tla" / "check"


def check(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([CHECK, *arguments], cwd=directory, capture_output=True, text=True, check=False)


def write_model(path: Path, definitions: str, config: str) -> None:
    path.with_suffix(".tla").write_text(f"---- MODULE {path.name} ----\nVARIABLE x\n{definitions}\n====\n")
    path.with_suffix(".cfg").write_text(f"{config}\n")
