"""The pieces of simulated clusters: blocks of seeds."""

from __future__ import annotations

from functools import partial

from harness.record.pieces import Piece, Result
from harness.simulation.campaign import Totals, run_seeds

OUTCOMES = {"ok": "calls answered", "fail": "calls that surely had no effect", "info": "calls of unknown outcome"}
"""By the names of histories."""


def pieces(seeds: int, block: int, *, embedded: bool) -> list[Piece]:
    """Return the seeds from 1 on, in blocks."""
    blocks = (range(first, first + block) for first in range(1, seeds + 1, block))
    return [Piece(f"{each[0]}-{each[-1]}", partial(run, each, embedded=embedded), [__file__]) for each in blocks]


def run(seeds: range, *, embedded: bool) -> Result:
    """Simulate a block of seeds."""
    summary = Totals(embedded, list(run_seeds(seeds, embedded=embedded))).summary()
    faults = {f"fault {kind}": effective for kind, (_, effective) in summary["faults"].items()}
    return Result(
        problems=[f"seed {each['seed']}: {each['property']}: {each['text']}" for each in summary["violations"]],
        counts={
            "clusters": summary["seeds"],
            "violations": len(summary["violations"]),
            "clusters whose linearizability is undecided": len(summary["undecided seeds"]),
            "simulated seconds": summary["simulated_s"],
            "faults with an effect": sum(faults.values()),
            **{text: summary["calls"].get(outcome, 0) for outcome, text in OUTCOMES.items()},
            "slots that got another owner": summary["owner_changes"],
            "changes of leader": summary["leader_changes"],
            **{f"quiet runs: {kind}": count for kind, count in summary["quiet runs"].items()},
            **{f"{kind}, with an effect": count for kind, (_, count) in summary["perturbations"].items()},
            **summary["goals"],
            **faults,
        },
        effort=summary["effort"],
    )
