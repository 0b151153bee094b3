"""Seeded bug detectors: marked tests, state machines, walks, traces, the simulator, live runs and TLC.

A detector injects one bug, searches for a failure within a budget, and reports the effort. The tests show that the
same detectors pass without the bug. Machines and TLC must name a property that the bug is registered to violate. In
whole clusters any property counts, because violations cascade. Traces and marked tests name no property.
"""

from __future__ import annotations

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

from attrs import evolve, frozen

from callboard.core.state.versions import Policy
from harness.conformance.gather import SUBJECTS, TraceSet
from harness.faults.campaign import find
from harness.faults.scenarios import CONTROLS
from harness.modelcheck.traces import validate_traces
from harness.seeded_bugs import BUGS, Bug, Scope, inject_bug
from harness.simulation.plan import draw
from harness.simulation.run import run_plan
from tests.properties.cluster.machine import ClusterMachine
from tests.properties.reference.machines import find_machine, find_walk, search_walks
from tests.properties.search import run_batch
from tests.seeded_bugs.claims import collect_claims
from tests.support.models import NotFoundError, search, steps_of

ROOT = Path(__file__).resolve().parents[2]
TRACED = {
    "membership": ("Membership",),
    "barrier": ("BarrierDissemination",),
    "handoff": ("ExclusiveHandoff", "Leases"),
    "engine": ("RaftMembership",),
    "tables": ("EventualDissemination",),
}
"""The specifications whose traces may show a bug of a part."""
LIVENESS = {"EventuallyServed", "Convergence"}
"""What never happens shows in no finite trace."""
TRACES_PER_RUN = 4
FIRST_RUNS = 2
SEED_CPU_S = 30.0
"""A simulated run that takes longer is one that a bug keeps busy for ever."""


@frozen
class Limits:
    """The limits within which detectors look for one bug."""

    examples: int = 2000
    """Of a machine. Most bugs show within ten, the rarest one took 200."""
    seeds: int = 20
    """Simulated runs."""


@frozen
class Finding:
    """`found`: None if the detector does not look at this part. `effort`: in the detector's own units. `named`: the
    property that broke, or the checker that saw it."""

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
NOT_ITS_BUSINESS = Finding(None)


def machines(bug: Bug, limits: Limits) -> Finding:
    """Hypothesis machines that run code and model side by side."""
    if (machine := find_machine(bug)) is None:
        return NOT_ITS_BUSINESS
    with inject_bug(bug):
        try:
            steps = steps_of(machine)
            effort, named = search(machine, examples=limits.examples, steps=steps, properties=bug.properties)
        except NotFoundError:
            return Finding(False, f"{limits.examples} examples")
    return Finding(True, f"example {effort.examples}", named)


def walks(bug: Bug, limits: Limits) -> Finding:
    """Seeded random walks that run a protocol and its model side by side."""
    if find_walk(bug) is None:
        return NOT_ITS_BUSINESS
    if found := search_walks(bug, range(limits.examples)):
        return Finding(True, f"seed {found[0]}", found[1])
    return Finding(False, f"{limits.examples} seeds")


def cluster(bug: Bug, limits: Limits) -> Finding:
    """The Hypothesis machine that drives a whole cluster."""
    if bug.name not in REQUIRED_DETECTORS["cluster"]:
        return NOT_ITS_BUSINESS
    with inject_bug(bug):
        for seed in range(1, limits.seeds + 1):
            if failure := run_batch(ClusterMachine, seed, lambda _: None).failure:
                return Finding(True, f"seed {seed}", failure.partition(":")[0])
    return Finding(False, f"{limits.seeds} seeds")


def traces(bug: Bug, limits: Limits) -> Finding:
    """Traces of small simulated clusters, judged by TLC against the trace specifications."""
    if bug.part not in TRACED or set(bug.properties) <= LIVENESS or bug.policy is not Policy.EXCLUSIVE:
        return NOT_ITS_BUSINESS
    count = 0
    # Most bugs that traces find show in the first runs.
    for seeds, name in product((range(limits.seeds)[:FIRST_RUNS], range(limits.seeds)[FIRST_RUNS:]), TRACED[bug.part]):
        subject, found = SUBJECTS[name], TraceSet()
        for seed in seeds:
            with inject_bug(bug):
                records = subject.run(seed).records
            with suppress(KeyError, ValueError):  # what broken code did may make no sense at all
                subject.project(records, f"seed {seed}", TRACES_PER_RUN, found)
        count += len(found.traces)
        if found.traces and (rejected := len(found.traces) - len(validate_traces(subject.spec, found.traces).accepted)):
            return Finding(True, f"{rejected} of {count} traces")
    return Finding(False, f"{count} traces")


def marked_tests(bug: Bug, _limits: Limits) -> Finding:
    """The tests that claim the bug with the `catches` marker. All must pass."""
    if not (tests := collect_claims().get(bug.name)):
        return NOT_ITS_BUSINESS
    command = [sys.executable, "-m", "pytest", "-q", "--hypothesis-seed=0", *tests]
    # With CI set, a test that lacks a program fails. If it were skipped, the bug would count as caught.
    result = subprocess.run(command, cwd=ROOT, env=os.environ | {"CI": "1"}, capture_output=True, check=False)
    return Finding(result.returncode == 0, ", ".join(tests))


def simulator(bug: Bug, limits: Limits) -> Finding:
    """Whole clusters on virtual time, until a property breaks. A run that the bug breaks off counts as work only."""
    if bug.needs is Scope.PROCESSES:
        return NOT_ITS_BUSINESS
    with inject_bug(bug):
        for seed in range(1, limits.seeds + 1):
            plan = draw(seed, embedded=bug.part == "engine")
            if bug.policy is not Policy.EXCLUSIVE:
                plan = evolve(plan, policy=bug.policy)
            try:
                with _limited():
                    violated = run_plan(plan).violated
            except (Exception, KeyboardInterrupt):  # noqa: BLE001, S112 - broken code raises whatever it likes
                continue
            if violated:
                return Finding(True, f"seed {seed}", violated)
    return Finding(False, f"{limits.seeds} seeds")


@contextmanager
def _limited() -> Iterator[None]:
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
    """Real processes that have the bug, under the faults that show it (harness/faults/scenarios.py has them)."""
    control = next((control for control in CONTROLS if control.name == bug.name), None)
    if control is None:
        return NOT_ITS_BUSINESS
    with TemporaryDirectory() as directory:
        reports = asyncio.run(find(control, Path(directory), say=lambda _: None))
    passed, count = reports[-1].passed, len(reports)
    return Finding(passed, f"run {count}" if passed else f"{count} runs", reports[-1].caught_by)


def tlc(bug: Bug, _limits: Limits) -> Finding:
    """A mutant of the same name in the manifests of tla/, which `make model-check` kills by a property of the bug."""
    for path in sorted((ROOT / "tla").glob("*/*.toml")):
        for mutant in tomllib.loads(path.read_text(encoding="utf-8")).get("mutant", []):
            if mutant["name"] == bug.name and mutant["killed_by"] in bug.properties:
                return Finding(True, str(mutant["config"]), str(mutant["killed_by"]))
    return NOT_ITS_BUSINESS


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
        "turns_reply_before_commit",
    ),
    "traces": (
        "grant_ignores_pending",
        "answered_without_a_round",
        "lease_from_receipt",
        "lease_from_newest_renewal",
        "release_while_serving",
        "replies_are_forgotten",
        "expired_sessions_come_back",
        "version_never_rises",
        "generation_keeps_counters",
        "any_epoch_may_write",
        "removal_ignores_incarnation",
        "incarnations_start_again",
        "rounds_are_restarted",
        "unlock_without_update",
        "update_before_all_have_locked",
        "table_of_the_version_before",
        "push_of_an_old_version",
        "timeout_cuts_everyone",
        "replies_leave_before_the_sync",
        "leader_commits_alone",
        "success_is_reported_early",
        "ranges_are_lost",
    ),
}
"""Bugs that a detector is known to find: if it does not any more, it has become weaker."""


def is_found(row: Mapping[str, str], *detectors: str) -> bool:
    """Return whether one of these detectors has found a bug. `row`: what each detector has said of it."""
    return any(row.get(detector, "-") != "-" and not row[detector].startswith("missed (") for detector in detectors)


def missed(name: str, row: Mapping[str, str]) -> list[str]:
    """Return a line for each detector that has to find this bug and did not, and one if all have looked in vain."""
    weaker = [
        detector
        for detector in row
        if name in REQUIRED_DETECTORS.get(detector, ()) and row[detector].startswith("missed (")
    ]
    # TLC looks at the specification's own mutant, not at the code.
    nobody = row.keys() == DETECTORS.keys() and not is_found(row, *DETECTORS.keys() - {"TLC"})
    return [f"{name}: missed by required detector {detector}" for detector in weaker] + [
        f"{name}: missed by all detectors"
    ] * nobody


def run_detectors(name: str, detectors: Sequence[str], limits: Limits, *, quick: bool) -> tuple[str, dict[str, str]]:
    """Have detectors look for a bug. Returns its name, and the result of each detector.

    With `quick`, once the bug is found, only the detectors that have to find it still run. That cannot change what
    `missed` returns, and avoids most unsuccessful searches, which take the longest.
    """
    row = dict.fromkeys(detectors, "-")
    required = [detector for detector in detectors if name in REQUIRED_DETECTORS.get(detector, ())]
    for detector in dict.fromkeys([*required, *detectors]):
        if not quick or detector in required or not is_found(row, *row.keys() - {"TLC"}):
            row[detector] = str(DETECTORS[detector](BUGS[name], limits))
    return name, row
