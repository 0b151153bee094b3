"""Seeded bug detectors: marked tests, state machines, walks, traces, the simulator, live runs and TLC.

A detector injects one bug, searches for a failure within a budget, and reports the effort. The tests show that the
same detectors pass without the bug. Machines and TLC must name a property that the bug is registered to violate. In
whole clusters any property counts, because violations cascade. Traces and marked tests name no property.
"""

import asyncio
import os
import signal
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

import click
from attrs import evolve, frozen

from callboard.cli.dependent import exit_with_parent
from callboard.core.state.versions import Policy
from harness.faults.campaign import find
from harness.faults.scenarios import CONTROLS
from harness.modelcheck.traces import validate_traces
from harness.seeded_bugs import BUGS, Bug, Scope, inject_bug
from harness.simulation.plan import draw, draw_agents
from harness.simulation.run import run_plan
from harness.traces.gather import SUBJECTS, TraceSet
from tests.properties.cluster.machine import ClusterMachine
from tests.properties.reference.machines import find_machine, find_walk, search_walks
from tests.properties.search import run_batch
from tests.seeded_bugs.claims import collect_claims
from tests.support.models import NotFoundError, get_step_count, search

ROOT = Path(__file__).resolve().parents[2]
TRACED = {
    "membership": ("Membership",),
    "barrier": ("BarrierDissemination",),
    "handoff": ("ExclusiveHandoff", "Leases", "RetainedActors"),
    "engine": ("RaftMembership",),
    "tables": ("EventualDissemination",),
    "turns": ("OverlappingTurns",),
    "messages": ("DurableMessages",),
    "receipts": ("Receipts",),
    "lending": ("LentLease",),
    "traffic": ("OverlappingTurns", "Receipts", "DurableMessages"),
    "traced": ("RetainedActors", "DurableMessages", "Receipts"),
}
"""For each component, the specifications whose trace validation can detect its bugs."""
LIVENESS = {"EventuallyServed", "Convergence"}
"""No finite trace can violate these properties."""
TRACES_PER_RUN = 4
FIRST_RUNS = 2
SEED_CPU_S = 30.0
"""A simulated run that takes more CPU time is assumed to be in an infinite loop."""


@frozen
class Limits:
    """The search budget for one bug."""

    examples: int = 2000
    """The maximum number of examples per machine. Most bugs need fewer than ten, and the rarest took 200."""
    seeds: int = 20
    """The maximum number of simulated runs."""


@frozen
class Finding:
    """The result of one detector for one bug.

    `found` is None if the detector does not apply. `effort` is in the detector's own units. `named` is the violated
    property, or the checker that reported the violation.
    """

    found: bool | None
    effort: str = ""
    named: str = ""

    def __str__(self) -> str:
        if self.found is None:
            return "-"
        if not self.found:
            return f"missed ({self.effort})"
        return f"caught ({self.effort}): {self.named}" if self.named else f"caught ({self.effort})"


Detector = Callable[[Bug, Limits], Finding]
NOT_APPLICABLE = Finding(None)


def machines(bug: Bug, limits: Limits) -> Finding:
    """Search with the Hypothesis machine that compares the bug's component with its model."""
    if (machine := find_machine(bug)) is None:
        return NOT_APPLICABLE
    with inject_bug(bug):
        try:
            steps = get_step_count(machine)
            effort, named = search(machine, examples=limits.examples, steps=steps, properties=bug.properties)
        except NotFoundError:
            return Finding(False, f"{limits.examples} examples")
    return Finding(True, f"example {effort.examples}", named)


def walks(bug: Bug, limits: Limits) -> Finding:
    """Search with seeded random walks that compare a protocol with its model."""
    if find_walk(bug) is None:
        return NOT_APPLICABLE
    if found := search_walks(bug, range(limits.examples)):
        return Finding(True, f"seed {found[0]}", found[1])
    return Finding(False, f"{limits.examples} seeds")


def cluster(bug: Bug, limits: Limits) -> Finding:
    """Search with the Hypothesis machine that drives a whole cluster."""
    if bug.name not in REQUIRED_DETECTORS["cluster"]:
        return NOT_APPLICABLE
    with inject_bug(bug):
        for seed in range(1, limits.seeds + 1):
            if failure := run_batch(ClusterMachine, seed, print, shrinks=False).failure:
                return Finding(True, f"seed {seed}", failure.partition(":")[0])
    return Finding(False, f"{limits.seeds} seeds")


def traces(bug: Bug, limits: Limits) -> Finding:
    """Record traces of small simulated clusters, and validate them with TLC."""
    if bug.part not in TRACED or set(bug.properties) <= LIVENESS or bug.policy is not Policy.EXCLUSIVE:
        return NOT_APPLICABLE
    count = 0
    # Try a few seeds for every specification first, because they find most bugs.
    rounds = [range(limits.seeds)[:FIRST_RUNS], range(limits.seeds)[FIRST_RUNS:]]
    if bug.name in REQUIRED_DETECTORS["traces"]:  # some show in only one run of ten, and chance must not fail the check
        rounds.append(range(limits.seeds, 4 * limits.seeds))
    for seeds, name in product(rounds, TRACED[bug.part]):
        subject, found = SUBJECTS[name], TraceSet()
        for seed in seeds:
            with inject_bug(bug):
                records = subject.run(seed).records
            with suppress(KeyError, ValueError):  # a bug can produce records that cannot be converted
                subject.project(records, f"seed {seed}", TRACES_PER_RUN, found)
        count += len(found.traces)
        if found.traces and (rejected := len(found.traces) - len(validate_traces(subject.spec, found.traces).accepted)):
            return Finding(True, f"{rejected} of {count} traces")
    return Finding(False, f"{count} traces")


MARKED: dict[str, Finding] = {}
"""What `run_marked_tests` has found."""


def marked_tests(bug: Bug, _limits: Limits) -> Finding:
    """Report on the tests that claim the bug with the `catches` marker. All must pass."""
    return MARKED.get(bug.name, NOT_APPLICABLE)


def run_marked_tests(names: Sequence[str], jobs: int) -> dict[str, Finding]:
    """Run the tests that claim these bugs. They share one session, because most take less time than pytest's start."""
    claims = {name: tests for name, tests in collect_claims().items() if name in names}
    if not (tests := sorted({test for each in claims.values() for test in each})):
        return {}
    command = [sys.executable, "-m", "pytest", "-q", "-rfp", "--hypothesis-seed=0", f"-n{jobs}", "--dist=worksteal"]
    environment = os.environ | {"CI": "1"}  # so that a test that lacks a program fails, and says why
    passed = set()
    with subprocess.Popen([*command, *tests], cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as session:
        for line in session.stdout:
            if line.startswith("PASSED "):
                passed.add(line.removeprefix("PASSED ").rstrip())
            else:
                click.echo(line, nl=False, err=True)
    return {name: Finding(passed.issuperset(each), ", ".join(each)) for name, each in claims.items()}


def start_worker(parent: int, marked: dict[str, Finding]) -> None:
    exit_with_parent(parent)
    MARKED.update(marked)


def simulator(bug: Bug, limits: Limits) -> Finding:
    """Simulate whole clusters until a property is violated. A run that crashes or hangs does not count as a catch."""
    if bug.needs is Scope.PROCESSES:
        return NOT_APPLICABLE
    with inject_bug(bug):
        for seed in range(1, limits.seeds + 1):
            plan = draw_agents(seed) if bug.part == "lending" else draw(seed, embedded=bug.part == "engine")
            if bug.policy is not Policy.EXCLUSIVE:
                plan = evolve(plan, policy=bug.policy)
            try:
                with _limit_cpu_time():
                    violated = run_plan(plan).violated
            except Exception, KeyboardInterrupt:  # noqa: BLE001, S112 - a seeded bug can raise any exception
                continue
            if violated:
                return Finding(True, f"seed {seed}", violated)
    return Finding(False, f"{limits.seeds} seeds")


@contextmanager
def _limit_cpu_time() -> Iterator[None]:
    def stop(*_: object) -> NoReturn:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGVTALRM, stop)
    # Repeat the signal: it can drop a task's wakeup, and closing the event loop would wait for that task forever.
    signal.setitimer(signal.ITIMER_VIRTUAL, SEED_CPU_S, SEED_CPU_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


def processes(bug: Bug, _limits: Limits) -> Finding:
    """Run the bug's live control from harness/faults/scenarios.py on real processes."""
    control = next((control for control in CONTROLS if control.name == bug.name), None)
    if control is None:
        return NOT_APPLICABLE
    with TemporaryDirectory() as directory:
        reports = asyncio.run(find(control, Path(directory), say=lambda _: None))
    passed, count = reports[-1].passed, len(reports)
    return Finding(passed, f"run {count}" if passed else f"{count} runs", reports[-1].caught_by)


def tlc(bug: Bug, _limits: Limits) -> Finding:
    """Look in tla/ for a mutant with the bug's name that `make model-check` kills with one of the bug's properties."""
    for path in sorted((ROOT / "tla").glob("*/*.toml")):
        for mutant in tomllib.loads(path.read_text(encoding="utf-8")).get("mutant", []):
            if mutant["name"] == bug.name and mutant["killed_by"] in bug.properties:
                return Finding(True, str(mutant["config"]), str(mutant["killed_by"]))
    return NOT_APPLICABLE


DETECTORS: dict[str, Detector] = {
    "tests": marked_tests,
    "machines": machines,
    "walks": walks,
    "cluster": cluster,
    "traces": traces,
    "simulator": simulator,
    "processes": processes,
    "TLC": tlc,
}


REQUIRED_DETECTORS = {
    "tests": tuple(BUGS),
    "machines": tuple(name for name, bug in BUGS.items() if find_machine(bug)),
    "walks": tuple(name for name, bug in BUGS.items() if find_walk(bug)),
    "cluster": (
        *(name for name, bug in BUGS.items() if bug.part == "cluster"),
        "grant_covers_retained",
        "heartbeat_reply_skips_the_sync",
        "vote_skips_the_sync",
        "turns_reply_before_commit",
    ),
    "traces": (
        "grant_ignores_pending",
        "renewal_skips_quorum_check",
        "lease_from_receipt",
        "lease_from_newest_renewal",
        "release_while_serving",
        "replies_are_not_cached",
        "expired_sessions_reopen",
        "version_never_rises",
        "generation_keeps_counters",
        "any_epoch_may_write",
        "removal_ignores_incarnation",
        "incarnation_is_issued_twice",
        "rounds_are_restarted",
        "unlock_without_update",
        "update_before_all_have_locked",
        "table_of_the_version_before",
        "push_of_an_old_version",
        "timeout_cuts_everyone",
        "replies_are_sent_before_sync",
        "leader_commits_alone",
        "success_is_reported_early",
        "ranges_are_lost",
        "renewal_omits_retained",
        "shared_commit_skips_ahead",
        "sweep_trusts_the_last_row",
        *(name for name, bug in BUGS.items() if bug.part in {"turns", "traced"}),
    ),
}
"""The bugs that each detector is known to find. A miss means that the detector has regressed."""


def is_found(row: Mapping[str, str], *detectors: str) -> bool:
    """Return whether any of these detectors found the bug. `row` maps each detector to its result."""
    return any(row.get(detector, "-") != "-" and not row[detector].startswith("missed (") for detector in detectors)


def list_misses(name: str, row: Mapping[str, str]) -> list[str]:
    """Return a line for each required detector that missed the bug, and another if all detectors missed it."""
    regressed = [
        detector
        for detector in row
        if name in REQUIRED_DETECTORS.get(detector, ()) and row[detector].startswith("missed (")
    ]
    # TLC looks at the specification's own mutant, not at the code.
    all_missed = row.keys() == DETECTORS.keys() and not is_found(row, *DETECTORS.keys() - {"TLC"})
    return [f"{name}: missed by required detector {detector}" for detector in regressed] + [
        f"{name}: missed by all detectors"
    ] * all_missed


def run_detectors(name: str, detectors: Sequence[str], limits: Limits, *, quick: bool) -> tuple[str, dict[str, str]]:
    """Run detectors on a bug. Return the bug's name and the result of each detector.

    With `quick`, once the bug is found, only the required detectors still run. That cannot change what
    `list_misses` returns, and avoids most unsuccessful searches, which take the longest.
    """
    row = dict.fromkeys(detectors, "-")
    required = [detector for detector in detectors if name in REQUIRED_DETECTORS.get(detector, ())]
    for detector in dict.fromkeys([*required, *detectors]):
        if not quick or detector in required or not is_found(row, *row.keys() - {"TLC"}):
            row[detector] = str(DETECTORS[detector](BUGS[name], limits))
    return name, row
