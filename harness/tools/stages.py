"""Run the stages of `make test` in two rounds, and compare their CPU time with their budgets.

Exits with 1 if a stage fails. Exceeding a budget is reported, but is not a failure.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue

from attrs import frozen
from rich.console import Console
from rich.table import Table

REPOSITORY = Path(__file__).resolve().parents[2]
BIN = Path(sys.executable).parent
SUMMARY = re.compile(r"(\d+) (passed|failed|error|errors)\b")


@frozen
class Stage:
    """Commands that must all succeed, and their budget in CPU seconds."""

    name: str
    what: str
    budget_s: int
    commands: tuple[tuple[str, ...], ...]


def rounds() -> list[list[Stage]]:
    """Return the stages, grouped into rounds.

    Stages within a round run concurrently, and a round runs only if the previous one passed. On two cores the budgets
    total less than nine minutes, which leaves one for setup.
    """
    python, ruff, tlc = sys.executable, str(BIN / "ruff"), "harness.modelcheck"
    # Four workers for two cores: many tests wait for processes.
    pytest = (python, "-m", "pytest", "-q", "-n", "4", "--dist=worksteal")
    collect = (python, "-m", "pytest", "-qq", "--collect-only", "-k", "test_stages")  # -k only shortens the output
    chosen = ("--hypothesis-seed=0", "-m", "not slow and not live and not control")
    return [
        [
            Stage("style", "ruff", 2, ((ruff, "check", "."), (ruff, "format", "--check", "."))),
            Stage("layers", "import-linter", 3, ((str(BIN / "lint-imports"), "--no-cache"),)),
            Stage(
                "protos", "generated code matches spec/protos", 5, ((python, "-m", "harness.tools.protos", "--check"),)
            ),
            Stage("archive", "class archive for faster TLC startup", 8, ((python, "-m", f"{tlc}.archive"),)),
            Stage("types", "mypy --strict", 45, ((str(BIN / "mypy"),),)),
            # Collecting the tests fills the caches of Python and Hypothesis, which each worker would otherwise fill.
            Stage("compile", "precompile tests for all workers", 30, (collect,)),
        ],
        [
            Stage("proofs", "safety for any number of hosts", 30, ((python, "-m", "harness.proof.theorems"),)),
            Stage("model", "TLC, quick tier", 170, ((python, "-m", tlc, "--tier=quick"),)),
            # Last: its summary names the tests that were not run.
            Stage("tests", "pytest, four workers", 750, ((*pytest, *chosen),)),
        ],
    ]


def run(stage: Stage, lines: SimpleQueue[str]) -> tuple[bool, float]:
    """Stream a stage's output to `lines`, ending with "". Return whether it passed, and its CPU seconds."""
    environment = {**os.environ, "PATH": f"{BIN}{os.pathsep}{os.environ.get('PATH', '')}"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # otherwise hundreds of processes each recompile callboard
    used_s = 0.0
    try:
        for command in stage.commands:
            with subprocess.Popen(
                command, cwd=REPOSITORY, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            ) as process:
                for line in process.stdout or ():
                    lines.put(line)
                _, status, usage = os.wait4(process.pid, 0)
                process.returncode = os.waitstatus_to_exitcode(status)
            used_s += usage.ru_utime + usage.ru_stime
            if process.returncode != 0:
                lines.put(f"stage {stage.name}: exit code {process.returncode}: {' '.join(command)}\n")
                return False, used_s
        return True, used_s
    finally:
        lines.put("")


def run_round(stages: Sequence[Stage], counts: Counter[str]) -> dict[str, tuple[bool, float]]:
    """Run stages concurrently, print their output in order, and add their test totals to `counts`.

    Returns:
        For each stage name, whether it passed and its CPU seconds.
    """
    outputs = {stage: SimpleQueue[str]() for stage in stages}
    with ThreadPoolExecutor(len(stages) or 1) as pool:
        running = {stage.name: pool.submit(run, stage, lines) for stage, lines in outputs.items()}
        for stage, lines in outputs.items():
            print(f"\n=== {stage.name}: {stage.what}", flush=True)
            last = ""
            while line := lines.get():
                print(line, end="", flush=True)
                last = line if SUMMARY.search(line) else last
            for number, word in SUMMARY.findall(last):
                counts["passed" if word == "passed" else "failed"] += int(number)
    return {name: future.result() for name, future in running.items()}


def main(arguments: list[str]) -> int:
    """Run the selected stages and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", help="comma-separated stage names")
    only, every = parser.parse_args(arguments).only, rounds()
    names = [stage.name for stages in every for stage in stages]
    wanted = only.split(",") if only else names
    if unknown := set(wanted) - set(names):
        parser.error(f"--only: unknown stage {', '.join(sorted(unknown))}; choose from {', '.join(names)}")
    table = Table("stage", "description", "result", "CPU (s)", "budget (s)", title="make test")
    counts, succeeded, started = Counter[str](), True, time.monotonic()
    for stages in every:
        chosen = [stage for stage in stages if stage.name in wanted]
        results = run_round(chosen, counts) if succeeded else {}
        for stage in chosen:
            if stage.name not in results:
                table.add_row(stage.name, stage.what, "not run", "", str(stage.budget_s))
                continue
            passed, used_s = results[stage.name]
            result = ("ok" if passed else "FAILED") + (" (over budget)" if used_s > stage.budget_s else "")
            table.add_row(stage.name, stage.what, result, f"{used_s:.0f}", str(stage.budget_s))
            succeeded &= passed
    table.caption = f"{time.monotonic() - started:.0f} s elapsed"
    Console(width=110).print(table)
    print(f"{counts['passed']} passed, {counts['failed']} failed", flush=True)
    return 0 if succeeded else 1


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
