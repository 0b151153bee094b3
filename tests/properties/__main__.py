"""Run the Hypothesis state machines and random walks, and print what they exercised, or a shrunk counterexample.

The exit code is 1 if a property is violated. With --bug, it is 1 if the bug is not found.
"""

import itertools
import os
import random
import sys
import textwrap
from collections import Counter
from collections.abc import Sequence

import click

from callboard.cli.types import DurationMs
from harness.seeded_bugs import BUGS
from tests.properties.cluster.shrink import replay
from tests.properties.reference.machines import find_machine, find_walk
from tests.properties.search import MACHINES, NAMES, plan_searches, search
from tests.seeded_bugs.claims import collect_claims

BUG_SEARCH_MS = 300_000
WIDTH = 80


def _format_counts(name: str, counts: Counter[str]) -> str:
    text = ", ".join(f"{what} {count:,}".replace(" ", "~") for what, count in counts.items())
    return textwrap.fill(text, WIDTH, initial_indent=f"  {name:12}", subsequent_indent=" " * 14).replace("~", " ")


def format_situations(reached: Counter[str], examples: int) -> str:
    """Return how many of the cluster's examples reached each situation, and name those that none did."""
    lines = [f"Situations, and how many of the {examples:,} cluster examples reached them:"]
    lines += [f"  {count:5,}  {name}" for name, count in reached.items() if count]
    if missed := [name for name, count in reached.items() if not count]:
        lines += ["Not reached (search longer with TIME=20m ONLY=cluster):", *(f"{'':9}{name}" for name in missed)]
    return "\n".join(lines)


def _choose_machine(bug: str) -> str:
    """Return the machine or walk that is known to find the bug, and otherwise the cluster machine."""
    if bug not in BUGS:
        examples = "".join(f"\n  {name}" for name, each in BUGS.items() if each.part == "cluster")
        raise click.BadParameter(f"{bug!r} is not in harness/seeded_bugs. Try:{examples}", param_hint="--bug")
    for name, machine in MACHINES.items():
        if machine is find_machine(BUGS[bug]):
            return name
    if walk := {"engine": "raft-steps", "etcd": "etcd", "together": "together"}.get(BUGS[bug].part):
        return walk
    # For each other machine, the test file or its parameter is named after it.
    tests = collect_claims("tests/properties").get(bug, ())
    claiming = (name for name in MACHINES for test in tests if f"/test_{name}" in test or f"[{name}]" in test)
    return next(claiming, BUGS[bug].part if find_walk(BUGS[bug]) else "cluster")


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(["list", *NAMES]), metavar="[list|MACHINE]...")
@click.option(
    "--time",
    "time_ms",
    type=DurationMs(),
    help="Keep searching for this long.  [default: up to 1m for the handoff, each engine and `together`, and one "
    "batch of each other search; 5m with --bug]",
)
@click.option("--bug", metavar="NAME", help="Inject this seeded bug.")
@click.option("--seed", type=int, default=lambda: random.randrange(10**6), help="The first seed.  [default: random]")
@click.option("--jobs", type=click.IntRange(1), default=os.cpu_count(), help="Processes.  [default: one per core]")
def main(*, names: Sequence[str], time_ms: int | None, bug: str | None, seed: int, jobs: int) -> None:
    """Stop at the first counterexample."""
    if "list" in names:
        click.echo("\n".join(NAMES))
        return
    if bug:
        chosen = _choose_machine(bug)
        names, time_ms = names or [chosen], time_ms or BUG_SEARCH_MS
        click.echo(textwrap.fill(f"Seeded bug: {BUGS[bug].what}.", WIDTH))
    totals, cpu_s = {name: Counter[str]() for name in names or NAMES}, 0.0
    reached = Counter[str]()
    click.echo(f"Searching: {', '.join(totals)}")
    searches = (search(group, seed, group_ms, jobs, bug) for group, group_ms in plan_searches(list(totals), time_ms))
    for name, batch_seed, batch in itertools.chain.from_iterable(searches):
        totals[name].update(batch.counts)
        reached.update(batch.reached)
        cpu_s += batch.search_s
        examples = totals[name]["examples"]
        if batch.failure:
            click.echo("\n".join(["", *batch.steps, *batch.final_steps, "", batch.failure, ""]))
            shrunk = f"; shrunk in {batch.shrink_s:.0f}" if name in MACHINES else ""
            click.echo(f"Found in {examples} examples and {cpu_s:.0f} CPU seconds{shrunk}.")
            click.echo(f"Repeat: make properties ONLY={name} SEED={batch_seed}" + f" BUG={bug}" * bool(bug))
            if bug and name == "cluster" and (violation := replay(batch.steps[1:-1])):  # only workers have the bug
                raise click.ClickException(f"these steps also fail without the seeded bug:\n{violation}")
            sys.exit(0 if bug else 1)
        click.echo(f"seed {batch_seed}: {name} passed {examples} examples so far")
    click.echo(f"\nNo property was violated in {cpu_s:.0f} CPU seconds. Exercised:")
    for name, counts in totals.items():
        click.echo(_format_counts(name, counts))
    if reached:
        click.echo(f"\n{format_situations(reached, totals['cluster']['examples'])}")
    if bug:
        raise click.ClickException(f"{bug} was not found. Search longer, or try: python -m tests.seeded_bugs {bug}")


if __name__ == "__main__":
    main(prog_name="python -m tests.properties")
