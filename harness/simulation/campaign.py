"""Runs many seeds and aggregates the results."""

import multiprocessing
import os
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any

import click
from attrs import define, field

from callboard.cli.dependent import exit_with_parent
from harness.seeded_bugs import BUGS, inject_bug
from harness.simulation.environment.perturbations import Perturbation
from harness.simulation.goals import list_goals
from harness.simulation.plan import QuietKind, draw, draw_agents
from harness.simulation.run import Result, run_plan


def parse_seeds(text: str) -> range:
    """Parse the value of `--seeds`: one seed, or FIRST-LAST."""
    first, dash, last = text.partition("-")
    try:
        seeds = range(int(first), int(last if dash else first) + 1)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not FIRST-LAST", param_hint="--seeds") from None
    if not seeds:
        raise click.BadParameter(f"{text!r} has no seed: {first} is above {last}", param_hint="--seeds")
    return seeds


def run_seed(seed: int, bug: str = "", *, embedded: bool = False, agents: bool = False) -> Result:
    """Return the result of simulating a seed, optionally with a seeded bug, and the embedded engine or agents.

    Raises:
        RuntimeError: The simulator itself failed.
    """
    with inject_bug(BUGS[bug]) if bug else nullcontext():
        try:
            return run_plan(draw_agents(seed) if agents else draw(seed, embedded=embedded))
        except Exception as error:
            raise RuntimeError(f"the simulator failed at seed {seed}") from error


def run_seeds(
    seeds: range, *, jobs: int = 1, bug: str = "", embedded: bool = False, agents: bool = False
) -> Iterator[Result]:
    """Yield the result of each seed."""
    one = partial(run_seed, bug=bug, embedded=embedded, agents=agents)
    if jobs == 1:
        yield from map(one, seeds)
        return
    with multiprocessing.get_context("spawn").Pool(jobs, exit_with_parent, (os.getpid(),)) as pool:
        yield from pool.imap(one, seeds)


@define
class Totals:
    """The accumulated results of a campaign."""

    embedded: bool = False
    results: list[Result] = field(factory=list)
    agents: bool = False

    def summary(self) -> dict[str, Any]:
        """Return the totals as a JSON-serializable dictionary."""
        results = self.results
        faults, effective = _sum(each.faults for each in results), _sum(each.effective for each in results)
        perturbed = _sum(each.perturbations for each in results)
        changed = _sum(each.effective_perturbations for each in results)
        rare = _sum(each.rare for each in results)
        calls, cpu_s = _sum(each.calls for each in results), sum(each.cpu_s for each in results)
        settled = sorted(each.settled_ms for each in results if not each.violated)
        goals = list_goals(embedded=self.embedded, agents=self.agents)
        perturbations = [kind for kind in Perturbation if perturbed[kind] or not self.agents]  # most need actors
        return {
            "seeds": len(results),
            "embedded": self.embedded,
            "violations": [
                {"seed": each.seed, "property": each.violated, "text": each.text} for each in results if each.violated
            ],
            "undecided seeds": [each.seed for each in results if each.undecided],
            "calls": dict(calls),
            "faults": {kind: [count, effective[kind]] for kind, count in sorted(faults.items())},
            "perturbations": {kind.value: [perturbed[kind], changed[kind]] for kind in perturbations},
            "without effect": [
                *(kind for kind in sorted(faults) if not effective[kind]),
                *(kind.value for kind in perturbations if not changed[kind]),
            ],
            "quiet runs": {kind.value: sum(each.quiet == kind for each in results) for kind in QuietKind},
            "goals": {goal: rare[goal] for goal in goals},
            "never met": [goal for goal in goals if not rare[goal]],
            "workloads": dict(sorted(_sum(each.workloads for each in results).items())),
            "owner_changes": sum(each.owner_changes for each in results),
            "leader_changes": sum(each.leader_changes for each in results),
            "settled_ms": {"p50": settled[len(settled) // 2], "max": settled[-1]} if settled else {},
            "simulated_s": round(sum(each.simulated_s for each in results)),
            "cpu_s": round(cpu_s, 1),
            "calls_per_cpu_s": round(calls.total() / cpu_s) if cpu_s else 0,
        }


def _sum(counts: Iterable[dict[str, int]]) -> Counter[str]:
    total: Counter[str] = Counter()
    for each in counts:
        total.update(each)
    return total
