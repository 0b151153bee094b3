"""Runs all checkers on the history of a live run."""

from __future__ import annotations

from harness.checkers import activations, calls, effects, grants, processes, tables
from harness.checkers.history import History
from harness.checkers.verdict import CheckResult

SEARCH_LIMIT_S = 120.0
MEANING = {
    "turn_based": "an actor runs one method at a time",
    "linearizability_mark": "operators read what was written last",
    "linearizability_list": "an actor's answers fit one order of the calls",
    "acknowledged_once": "what was acknowledged happened once, what surely failed did not",
    "one_turn": "a call runs at most once, and never if its error is definite",
    "exactly_one": "after the faults every actor runs, in one host",
    "single_activation": "no two hosts with leases run one actor at once",
    "fence_monotonic": "the state store takes nothing from a former owner",
    "saves": "each change was in the state store before its answer",
    "grants": "no right to actors is given to two hosts",
    "lease_check": "no host touches the state of an actor that it has no right to",
    "tables": "hosts and watches see the same tables, and never go back",
    "replicas": "replicas agree, and forget nothing that they have promised",
    "logs": "no replica, host or caller wrote of a bug in itself",
    "processes": "no process ended by itself",
    "recovery": "no judged failover was late, and calls succeed after the heal",
}
"""What holds if a checker says valid."""


def run_checkers(history: History) -> list[CheckResult]:
    """All verdicts. A checker that has nothing to look at says unknown."""
    return [
        *calls.check_calls(history, ["append", "read"], SEARCH_LIMIT_S),
        activations.check_one_turn(history),
        activations.check_exactly_one(history),
        activations.check_single_activation(history),
        effects.check_fences(history),
        effects.check_saves(history),
        grants.check_grants(history),
        grants.check_leases(history),
        tables.check_tables(history),
        processes.check_replicas(history),
        processes.check_logs(history),
        processes.check_processes(history),
        processes.check_recovery(history),
    ]
