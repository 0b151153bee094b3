"""Run the stages of one or more tiers concurrently, and print a summary. Exits with 1 if a stage fails."""

import os
import re
import shlex
import subprocess
import sys
import time
import zlib
from collections.abc import Collection, Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from pathlib import Path

import click
from attrs import Factory, define, frozen

REPOSITORY = Path(__file__).resolve().parents[2]
PROGRESS_INTERVAL_S = 20
WORKERS = {"fast": 3, "slow": 4}
"""More than the two cores of a small machine, because many tests wait for processes and their timeouts."""
PYTEST_COUNT = re.compile(r"(\d+) (passed|failed|error|skipped)")


@frozen
class Stage:
    """Commands that run in order and must all succeed.

    Attributes:
        is_pytest: Show the output as it arrives, and count the tests. Other output is shown only after a failure.
    """

    name: str
    about: str
    commands: Sequence[str]
    is_pytest: bool = False


@define
class Outcome:
    """The result of a stage."""

    stage: Stage
    passed: bool = True
    cpu_s: float = 0
    lines: list[str] = Factory(list)

    def __str__(self) -> str:
        return f"{self.stage.name:8}{self.stage.about:44}{'ok' if self.passed else 'FAILED':7}{self.cpu_s:5.0f} CPU s"


def choose_share(shares: int, product: Path = REPOSITORY / "impl" / "callboard") -> str:
    """Return a share, such as 2/5, that depends only on the product's source.

    A commit that changes only tests or documents therefore runs the same share as its parent, and so does a rerun.
    """
    checksum = zlib.crc32(b"".join(path.read_bytes() for path in sorted(product.rglob("*.py"))))
    return f"{checksum % shares + 1}/{shares}"


def plan_stages(tiers: Collection[str], share: str | None = None) -> list[Stage]:
    """Return the stages of the given tiers. With a share, only that of the seeded bugs and mutants runs."""
    stages = []
    if "lint" in tiers:
        stages += [
            Stage("style", "ruff", ["ruff check .", "ruff format --check ."]),
            Stage("layers", "import-linter", ["lint-imports --no-cache", "python -m harness.tools.import_rule"]),
            Stage("protos", "generated code matches spec/protos", ["python -m harness.tools.protos --check"]),
            Stage("manual", "the guide matches the code", ["python -m harness.tools.references --check"]),
            Stage("types", "mypy --strict", ["mypy"]),
        ]
    if "fast" in tiers:
        stages.append(Stage("spec", "TLC: CP membership, convergence, one owner", ["tla/check"]))
    if "slow" in tiers:
        tlc = "python -m harness.modelcheck"
        quick = f"{tlc} --tier quick --share {share}" if share else f"{tlc} --tier quick"
        stages += [
            Stage("models", "TLC on small models of every protocol", [f"{tlc}.archive", quick]),
            Stage("proofs", "safety for any number of hosts", ["python -m harness.proof.theorems"]),
        ]
    # Both tiers share one pytest session, which collects the tests once and keeps its workers busy to the end.
    if markers := {tier: each for tier, each in (("fast", "not slow"), ("slow", "slow")) if tier in tiers}:
        selection = f"({' or '.join(markers.values())}) and not live and not control"
        workers = f"-n {max(WORKERS[tier] for tier in markers)} --dist=worksteal"
        pytest = f"python -m pytest -q {workers} --hypothesis-seed=0 --durations=15 -m '{selection}'"
        # This collection also compiles every test module. In a fresh clone, each worker would otherwise do so.
        claims = ["python -m tests.seeded_bugs.claims"] if "fast" in tiers else []
        about = f"the {' and '.join(markers)} tests"
        if share:
            about, pytest = f"{about}; seeded bugs: {share}", f"{pytest} --catches-share {share}"
        stages.append(Stage("tests", about, [*claims, pytest], is_pytest=True))
    return stages


def run_stage(stage: Stage) -> Outcome:
    """Run the commands of a stage until one fails."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # otherwise hundreds of processes each recompile callboard
    environment["CGO_ENABLED"] = "0"  # as in setup.sh, so that Go reuses the standard library that it compiled there
    outcome = Outcome(stage)
    for arguments in map(shlex.split, stage.commands):
        with subprocess.Popen(
            arguments, cwd=REPOSITORY, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            for line in process.stdout or ():
                outcome.lines.append(line)
                if stage.is_pytest:
                    click.echo(line, nl=False)
            _, status, usage = os.wait4(process.pid, 0)  # unlike `wait`, this reports the CPU time
            process.returncode = os.waitstatus_to_exitcode(status)
        outcome.cpu_s += usage.ru_utime + usage.ru_stime
        if process.returncode != 0:
            output = "" if stage.is_pytest else "".join(outcome.lines)
            click.echo(f"{output}{stage.name}: exit code {process.returncode}: {shlex.join(arguments)}")
            outcome.passed = False
            break
    return outcome


def run_stages(stages: Sequence[Stage]) -> bool:
    """Run stages concurrently, report progress, and return whether all passed."""
    started_s = time.monotonic()
    with ThreadPoolExecutor(len(stages)) as pool:
        names = {pool.submit(run_stage, stage): stage.name for stage in stages}
        while running := [each for each in names if not each.done()]:
            click.echo(f"{time.monotonic() - started_s:4.0f} s  running: {', '.join(names[each] for each in running)}")
            wait(running, PROGRESS_INTERVAL_S, FIRST_COMPLETED)
    outcomes = [each.result() for each in names]
    click.echo("\n".join(["", *map(str, outcomes)]))
    total = Stage("total", f"{time.monotonic() - started_s:.0f} s elapsed", [])
    passed = all(each.passed for each in outcomes)
    click.echo(Outcome(total, passed, sum(each.cpu_s for each in outcomes)))
    for each in outcomes:
        if each.stage.is_pytest:
            click.echo(_count_tests(each.lines))
    return passed


def _count_tests(lines: Sequence[str]) -> str:
    """Repeat the totals of pytest's last summary line. Errors count as failures."""
    counts = {"passed": 0, "failed": 0, "skipped": 0}
    for number, word in PYTEST_COUNT.findall(next(filter(PYTEST_COUNT.search, reversed(lines)), "")):
        counts[word.replace("error", "failed")] += int(number)
    return ", ".join(f"{number} {word}" for word, number in counts.items())


@click.command(help=__doc__)
@click.argument("tiers", nargs=-1, required=True, type=click.Choice(["lint", "fast", "slow"]))
@click.option(
    "--shares",
    type=click.IntRange(1),
    help="Run only one of so many shares of the slow seeded bugs and TLC's mutants. The product's source selects it.",
)
def main(tiers: Sequence[str], shares: int | None) -> None:
    """Run the selected tiers."""
    sys.exit(not run_stages(plan_stages(tiers, choose_share(shares) if shares else None)))


if __name__ == "__main__":
    main()
