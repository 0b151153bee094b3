"""Seeded bug detectors: state machines, walks, traces, scenarios, the simulator, the fault matrix, live runs and TLC.

A detector injects one bug, searches for a failure within a budget, and reports the effort. The tests show that the
same detectors pass without the bug. Machines and TLC must name a property that the bug is registered to violate. In
whole clusters any property counts, because violations cascade. Traces and scenarios name no property.
"""

from __future__ import annotations

import asyncio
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

import pytest
from attrs import evolve, frozen

from callboard.core.state.versions import Policy
from harness.conformance.gather import SUBJECTS, TraceSet
from harness.faults.campaign import find
from harness.faults.scenarios import CONTROLS
from harness.matrix import cells
from harness.matrix.experiment import run_cell
from harness.modelcheck.traces import validate_traces
from harness.seeded_bugs import BUGS, Bug, Scope, inject_bug
from harness.simulation.plan import draw
from harness.simulation.run import run_plan
from tests.consensus.pysyncobj_engine.test_faults import CAUGHT_BY, test_a_scenario_catches_its_bug
from tests.harness.simulation.test_seeded_bugs import CASES, test_a_seeded_bug_is_found
from tests.properties.cluster.machine import ClusterMachine
from tests.properties.reference.machines import find_machine, find_walk, search_walks
from tests.properties.search import run_batch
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
OWN_TESTS = {
    "leader_waits_for_the_earlier_lease": "tests/properties/cluster/test_cluster.py",
    "longer_lease_is_not_recorded": "tests/properties/cluster/test_cluster.py",
    "rejected_watch_keeps_its_permit": "tests/properties/races/test_streams.py",
    "shared_dial_is_not_shielded": "tests/properties/races/test_adapters.py",
    "failed_access_keeps_its_permit": "tests/properties/races/test_store_adapters.py",
    "save_checks_the_lease_before_the_lock": "tests/properties/races/test_lost_grants.py",
    "forget_unused_removes_live_actors": "tests/host/stores/test_stores.py",
    "tokenless_writes_always_pass": "tests/host/stores/test_policy_changes.py",
    "step_downs_do_not_back_off": "tests/server/leader/test_step_down.py",
    "leader_that_cannot_write_stays": "tests/server/leader/test_step_down.py",
    "leader_with_expired_certificate_stays": "tests/server/leader/test_step_down.py",
    "one_witness_drains_a_host": "tests/host/test_auto_drain.py",
    "readmissions_do_not_back_off": "tests/host/test_auto_drain.py",
    "unresponsive_hosts_keep_their_lease": "tests/host/test_auto_drain.py",
    "log_is_not_queued": "tests/cli/test_stderr.py",
    "stalled_disk_blocks_the_loop": "tests/server/test_stalled_disk.py",
    "pool_stays_on_former_primary": "tests/host/stores/test_failover.py",
    "forgotten_name_leaves_no_floor": "tests/server/test_lifetime.py",
    "metrics_outlive_their_namespace": "tests/server/test_lifetime.py",
    "generation_used_twice": "tests/server/test_lifetime.py",
    "reminders_commit_separately": "tests/properties/reference/test_atomic_turns.py",
    "lost_responses_count_as_rollbacks": "tests/properties/reference/test_atomic_turns.py",
    "sync_starts_at_first_change": "tests/properties/reference/test_journal_changes.py",
    "etcd_read_joins_earlier_read": "tests/properties/races/test_etcd_log.py",
    "batch_uses_one_namespace": "tests/properties/reference/test_store_batches.py",
    "update_ignores_token": "tests/properties/reference/test_store_batches.py",
    "commit_clears_later_reminders": "tests/properties/races/test_runtime.py",
    "recovery_keeps_the_evidence": "tests/properties/reference/test_drains.py",
    "key_lists_are_compared_by_length": "tests/properties/reference/test_owned_keys.py",
    "only_the_certificate_is_watched": "tests/properties/reference/test_tls_files.py",
    "cancelled_early_calls_leak": "tests/host/runtime/calls/test_early_calls.py",
    "monitor_suspends_turns": "tests/host/runtime/turns/test_anyio_suite.py",
    "turns_queue_in_the_store": "tests/host/runtime/load/test_shedding.py",
    "overload_counts_as_a_burst": "tests/host/runtime/load/test_shedding.py",
    "pauses_do_not_grow": "tests/simulation/test_simulator.py",
    "models_are_read_by_aliases": "tests/testing/test_property_checks.py",
    "unknown_fields_are_dropped": "tests/testing/test_property_checks.py",
    "hosts_ignore_the_store_owner": "tests/host/test_cluster_identity.py",
    "any_replica_replaces_the_cluster": "tests/host/test_cluster_identity.py",
    "any_swap_is_accepted": "tests/core/hosts/test_balancer.py",
    "swaps_skip_the_handoff": "tests/properties/cluster/test_cluster.py",
    "swaps_give_nothing_back": "tests/properties/cluster/test_cluster.py",
    "sizes_are_estimated": "tests/core/test_entry_sizes.py",
    "services_admit_everybody": "tests/transport/test_contract.py",
    "callers_compare_addresses": "tests/transport/test_contract.py",
}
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


def scenarios(bug: Bug, _limits: Limits) -> Finding:
    """The scenario that a test has for the bug: the engine alone, or a small simulated cluster, with certain faults; or
    a test of its own, whose name has the bug's."""
    if bug.name in OWN_TESTS:
        command = [sys.executable, "-m", "pytest", "-q", OWN_TESTS[bug.name], "-k", bug.name]
        return Finding(subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0, "1 test")
    if bug.name not in CAUGHT_BY.keys() | CASES.keys():
        return NOT_ITS_BUSINESS
    with pytest.MonkeyPatch.context() as patched:
        try:
            if bug.name in CAUGHT_BY:
                test_a_scenario_catches_its_bug(bug.name, patched)
            else:
                test_a_seeded_bug_is_found(bug.name)
        except pytest.fail.Exception:
            return Finding(False, "1 scenario")
    return Finding(True, "1 scenario")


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


def matrix(bug: Bug, limits: Limits) -> Finding:
    """The bug's cell of the fault matrix, until a seed misses a target that it meets without the bug."""
    if bug.name not in cells.CAUGHT_BY:
        return NOT_ITS_BUSINESS
    cell = cells.CELLS[cells.CAUGHT_BY[bug.name]]
    for seed in range(1, limits.seeds + 1):
        if run_cell(cell, seed, bug=bug.name).list_misses() and not run_cell(cell, seed).list_misses():
            return Finding(True, f"seed {seed}", cell.name)
    return Finding(False, f"{limits.seeds} seeds")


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
    "machines": machines,
    "walks": walks,
    "cluster": cluster,
    "traces": traces,
    "scenarios": scenarios,
    "matrix": matrix,
    "simulator": simulator,
    "processes": processes,
    "TLC": tlc,
}


REQUIRED_DETECTORS = {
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
    "scenarios": tuple(CASES),
    "matrix": tuple(cells.CAUGHT_BY),
}
"""Bugs that a detector is known to find: if it does not any more, it has become weaker."""


def is_found(row: Mapping[str, str], *detectors: str) -> bool:
    """Return whether one of these detectors has found a bug. `row`: what each detector has said of it."""
    return any(row.get(detector, "-") != "-" and not row[detector].startswith("missed (") for detector in detectors)


def missed(name: str, row: Mapping[str, str]) -> list[str]:
    """Return a line for each detector that has to find this bug and did not, and one if all have looked in vain."""
    weaker = [
        detector for detector in row if name in REQUIRED_DETECTORS.get(detector, ()) and not is_found(row, detector)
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
