"""Run the long checks in sequence, and write a Markdown summary.

PARTS selects some of them; `list` prints their names and durations.
A failure does not stop the remaining parts, but makes the exit code 1.
"""

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import click
from attrs import Factory, define, frozen

from harness.tools.compatibility import NOT_RUN, VARIANTS
from harness.tools.documents import format_markdown_table

REPOSITORY = Path(__file__).resolve().parents[2]
SIZES = ("smoke", "default", "full")
PROGRESS_INTERVAL_S = 60
SUMMARY_LINES = 150
"""How many trailing lines of each command's output the summary includes."""


@frozen
class Part:
    """One long check.

    Attributes:
        minutes: Estimated duration at the default size, on two cores.
        commands: Arguments of `python -m`. Each command must exit with 0, or with NOT_RUN if it cannot install
            what its last argument names.
        needs: An environment variable that names a binary or a cluster, without which the part is not run.
    """

    name: str
    about: str
    minutes: int
    commands: Sequence[str]
    needs: str = ""


@define
class Outcome:
    """The result of a part, and the log file of each command that has run."""

    part: Part
    status: str = "not run"
    seconds: float = 0
    logs: dict[str, Path] = Factory(dict)


def plan_parts(size: str, jobs: int) -> list[Part]:
    """Return all parts. Benchmarks need the whole machine, so they ignore `jobs`."""

    def sized(command: str, smoke: str, default: str = "", full: str | None = None) -> str:
        options = {"smoke": smoke, "default": default, "full": default if full is None else full}
        return f"{command} {options[size]}".strip()

    workers = f"-n {jobs} --dist=worksteal"
    slow = sized("pytest -q -m slow", "tests/harness/simulation/test_campaign.py", workers)
    properties = sized("pytest -q -m hypothesis", "tests/properties/reference/test_machines.py -k TestTables", workers)
    cluster = sized(f"tests.properties cluster --jobs {jobs}", "", "--time 5m", "--time 20m")
    simulate = f"harness.simulation --jobs {jobs}"
    simulated = sized(f"{simulate} --seeds", "1-2", "1-1000", "1-5000")
    agents = sized(f"{simulate} --agents --seeds", "1-2", "1-200", "1-1000")
    embedded = sized(f"{simulate} --embedded --seeds", "1-2", "1-400", "1-1600")
    matrix = sized(f"harness.simulation.matrix --jobs {jobs}", "leader/port/refused --seeds 1")
    live = f"pytest -v -n {jobs} --maxschedchunk 1 tests/faults/test_live.py -m"
    faults = sized(f"{live} live", "-k leaders-and-hosts-fail", "--fault-seeds 1-5", "--fault-seeds 1-24")
    comparison = [] if size == "smoke" else ["harness.faults.compare"]
    others = "tests/docs/test_tutorials.py tests/docs/test_workload_page.py tests/simulation/test_starvation.py"
    controls = sized(f"{live} control {others}", "-k task_exception_is_not_retrieved")
    models = sized("harness.modelcheck --tier quick", "--module FollowerReads")
    proofs = sized("harness.proof.theorems", "--module Leases", "--mutants")
    traces = [
        sized("harness.traces", "--spec Membership", "--runs 200 --slots 6"),
        sized("harness.traces --source processes", "--spec ExclusiveHandoff --slots 2", "--slots 16"),
    ]
    bugs = sized(f"tests.seeded_bugs --jobs {jobs}", "--quick high_water_mark_is_lost", "--quick", "")
    machines = sized(f"harness.deployments.network --jobs {jobs}", "tutorial")
    outage = sized("harness.benchmarks.outage", "--fault crash --actors 10 --subscribers 4 --rate 20")
    sidecars = sized("harness.benchmarks.sidecars", "--sidecars 4 --types 1 --runs 1")
    benchmarks = [
        sized("harness.benchmarks.durable", "-w cold --runs 1 --seconds 0.1", "", "--seconds 5"),
        sized("harness.benchmarks.overload", "--bottleneck cpu --load 2 --seconds 1"),
        sized("harness.benchmarks.interfaces", "--rounds 1 --seconds 0 100B 1-for-1"),
        sized("harness.benchmarks.slots", "--hosts 10 --types 1 --repeated 1"),
        sized("harness.benchmarks.shards", "--runs 1 --event stop"),
        sized("harness.benchmarks.polls", "--size 12 2 2 --seconds 1"),
        sized("harness.benchmarks.engines", "--failovers 1 --seconds 0.2"),
        sized("harness.benchmarks.hosts", "--hosts 4 --seconds 5 --crashes 1", "--hosts 1000 --lease 12s --churn 0.2"),
        sized("harness.benchmarks.fleet_model", "--hosts 4 --apart 6 leader", "--hosts 1000 --lease 12s"),
        sidecars,
        sized("harness.benchmarks.balancing", "--seconds 2"),
        sized("harness.benchmarks.deploys", "--turn 1"),
        sized("harness.benchmarks.deploy_order", "--hosts 2 --keys 4"),
    ]
    variants = ["sentry-2"] if size == "smoke" else VARIANTS
    compatibility = [f"harness.tools.compatibility --jobs {jobs} {name}" for name in variants]
    return [
        Part("slow", "the tests that make test excludes", 17, [slow]),
        Part("properties", "Hypothesis tests with new random examples", 8, [properties, cluster]),
        Part("simulated", "simulated clusters, with hosts or agents", 40, [simulated, agents]),
        Part("embedded", "simulated clusters with Raft on failing disks", 18, [embedded]),
        Part("matrix", "recovery from gray failures, on virtual time", 19, [matrix]),
        Part("faults", "real clusters of every policy under faults", 36, [faults, *comparison]),
        Part("controls", "seeded bugs that the fault suite must catch", 60, [controls]),
        Part("models", "the quick TLC models and all of their mutants", 5, [models]),
        Part("proofs", "safety proofs and their mutants", 6, [proofs]),
        Part("traces", "trace validation against the specification", 29, traces),
        Part("bugs", "every seeded bug is caught", 28, [bugs]),
        Part(
            "rehearsal", "upgrades, lost disks and restores under load", 7, ["harness.deployments.runbooks.rehearsal"]
        ),
        Part("outage", "a store outage under load, with subscribers", 2, [outage]),
        Part("machines", "network faults on several machines", 11, [machines]),
        Part("compatibility", "other versions, and monitoring agents", 22, compatibility),
        Part("benchmarks", "throughput, latency and recovery times", 55, benchmarks),
        Part("dapr", "comparison with Dapr", 15, [sidecars], needs="DAPR_PLACEMENT"),
        Part("daprd", "real Dapr sidecars", 12, ["harness.dapr.daprd"], needs="DAPRD"),
        Part("kubernetes", "the manifests", 5, ["harness.deployments.kubernetes"], needs="CALLBOARD_KUBE_CONTEXT"),
    ]


def run_command(command: str, log: Path, environment: dict[str, str]) -> int:
    """Run `python -m COMMAND` with its output in `log`, report progress, and return its exit code."""
    click.echo(click.wrap_text(f"python -m {command}", initial_indent="  ", subsequent_indent="      "))
    line, started = [sys.executable, "-u", "-m", *shlex.split(command)], time.monotonic()
    with (
        log.open("w") as output,
        subprocess.Popen(line, cwd=REPOSITORY, env=environment, stdout=output, stderr=output) as process,
    ):
        while True:
            try:
                return process.wait(PROGRESS_INTERVAL_S)
            except subprocess.TimeoutExpired:
                click.echo(f"    {(time.monotonic() - started) / 60:.0f} min  {read_tail(log, 1)}"[:80])


def read_tail(log: Path, lines: int) -> str:
    """Return the last lines of a log."""
    return "\n".join(log.read_text(encoding="utf-8", errors="replace").rstrip().splitlines()[-lines:])


def run_part(outcome: Outcome, directory: Path) -> None:
    """Run the commands of a part, and fill in its outcome."""
    part = outcome.part
    if part.needs and not os.environ.get(part.needs):
        outcome.status = f"not run: {part.needs} is not set"
        return
    # With CI set, a test that lacks a program fails. If it were skipped, its part would count as passed.
    environment = os.environ | {"CI": "1", "COLUMNS": "130"}
    if not part.needs:
        environment.pop("DAPR_PLACEMENT", None)  # the comparison is a part of its own
    outcome.status = "interrupted"
    started = time.monotonic()
    has_failed = False
    not_run = []
    for number, command in enumerate(part.commands, 1):
        log = outcome.logs[command] = directory / f"{part.name}-{number}.log"
        code = run_command(command, log, environment)
        if code == NOT_RUN:
            click.echo(click.wrap_text(read_tail(log, 1), initial_indent="    ", subsequent_indent="    "))
            not_run.append(command.split()[-1])
        elif code:
            click.echo(f"{read_tail(log, 20)}\n  exit code {code}: see {os.path.relpath(log)}")
            has_failed = True
        outcome.seconds = time.monotonic() - started
    if has_failed:
        outcome.status = "FAILED"
    elif not_run:
        outcome.status = f"not run: {', '.join(not_run)} ({len(not_run)} of {len(part.commands)})"
    else:
        outcome.status = "passed"


def format_summary(heading: str, outcomes: Sequence[Outcome]) -> str:
    """Return a table of the outcomes, followed by the end of each command's output."""
    rows = [(each.part.name, each.part.about, each.status, round(each.seconds)) for each in outcomes]
    sections = ["# make verify", heading, format_markdown_table(("part", "checks", "result", "seconds"), rows, words=3)]
    sections += [
        f"## [{log.stem}]({log.name})\n\n```text\n$ python -m {command}\n{read_tail(log, SUMMARY_LINES)}\n```"
        for each in outcomes
        for command, log in each.logs.items()
    ]
    return "\n\n".join(sections) + "\n"


def describe_commit() -> str:
    """Return the commit under test. Without a repository of its own, git would name that of an enclosing one."""
    if not (REPOSITORY / ".git").exists():
        return "unknown"
    describe = ["git", "describe", "--always", "--dirty"]
    described = subprocess.run(describe, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    return described.stdout.strip() or "unknown"


def run_parts(parts: Sequence[Part], size: str, directory: Path) -> bool:
    """Run parts in sequence, and update the summary in `directory` after each. Returns whether none failed."""
    heading = f"Commit {describe_commit()}, size {size}, {os.cpu_count()} cores, {time.strftime('%Y-%m-%d %H:%M')}."
    directory.mkdir(parents=True, exist_ok=True)
    summary, outcomes = directory / "summary.md", [Outcome(part) for part in parts]
    for number, outcome in enumerate(outcomes, 1):
        estimate = f" (~{outcome.part.minutes} min)" if size == "default" else ""
        click.echo(f"[{number}/{len(parts)}] {outcome.part.name}: {outcome.part.about}{estimate}")
        try:
            run_part(outcome, directory)
        finally:
            summary.write_text(format_summary(heading, outcomes), encoding="utf-8")
        click.echo(f"  {outcome.status}")
    click.echo()
    for outcome in outcomes:
        click.echo(f"{outcome.part.name:14}{outcome.seconds:6.0f} s  {outcome.status}")
    click.echo(f"Summary: {os.path.relpath(summary)}")
    return all(outcome.status != "FAILED" for outcome in outcomes)


@click.command(help=__doc__)
@click.argument("only", nargs=-1, metavar="[PARTS]...")
@click.option("--size", type=click.Choice(SIZES), default="default", show_default=True)
@click.option("--jobs", type=click.IntRange(1), default=2, show_default=True, help="Concurrent workers.")
def main(only: Sequence[str], size: str, jobs: int) -> None:
    """Run or list the selected parts."""
    parts = {part.name: part for part in plan_parts(size, jobs)}
    names = " ".join(only).replace(",", " ").split() or list(parts)
    if names == ["list"]:
        for part in parts.values():
            click.echo(f"{part.name:13}{part.minutes:3} min  {part.about}{part.needs and f' (needs {part.needs})'}")
        return
    if unknown := [name for name in names if name not in parts]:
        raise click.UsageError(f"unknown part {unknown[0]!r}; choose from {', '.join(parts)}")
    directory = REPOSITORY / ".build" / "verify" / time.strftime("%Y%m%d-%H%M%S")
    sys.exit(not run_parts([parts[name] for name in names], size, directory))


if __name__ == "__main__":
    main()
