"""Run the Hypothesis state machines and random walks, and print a verdict on each guarantee.

The verdict follows a summary of what they exercised, or a shrunk counterexample.
The exit code is 1 if a property is violated, or if a search has never reached what it is about.
With --bug, it is 1 if the bug is not found.
The last line names a file with the output.
"""

import difflib
import os
import random
import re
import shlex
import sys
import textwrap
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import closing

import click

from callboard.cli.types import DurationMs
from harness.seeded_bugs import BUGS
from tests.properties.cluster.shrink import replay
from tests.properties.limits import use_limits
from tests.properties.reference.machines import find_machine, find_walk
from tests.properties.search import MACHINES, NAMES, ON_ANY_STORE, STORES, Batch, Task, plan_batches, search
from tests.properties.store_walks import STORE_WALKS
from tests.properties.transcript import Say, keep_transcript
from tests.properties.verdict import WIDTH, find_unexercised, format_verdict
from tests.seeded_bugs.claims import collect_claims

BUG_SEARCH_MS = 300_000
UNBREAKABLE = re.compile(r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|(?<!,) """)
"""A string literal, or a space that follows no comma."""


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
        similar = difflib.get_close_matches(bug, BUGS) or [name for name in BUGS if BUGS[name].part == "cluster"]
        examples = "".join(f"\n  {name}" for name in similar)
        raise click.BadParameter(f"{bug!r} is not in harness/seeded_bugs. Try:{examples}", param_hint="--bug")
    for name, machine in MACHINES.items():
        if machine is find_machine(BUGS[bug]):
            return name
    tests = collect_claims("tests/properties").get(bug, ())
    # For most searches, a test's file or its parameter is named after it.
    for name in NAMES:
        if any(f"/test_{name}" in test or f"[{name}]" in test or f"-{name}]" in test for test in tests):
            return name
    if any("::test_seeded_overlap_bug" in test for test in tests):
        return "turns"
    if walk := {"engine": "raft-steps", "entries": "turns"}.get(BUGS[bug].part):
        return walk
    if any("/races/" in test for test in tests):
        return "races"
    is_in_scope = BUGS[bug].part in {"etcd", "together", *STORE_WALKS} or find_walk(BUGS[bug])
    return BUGS[bug].part if is_in_scope else "cluster"


def format_counterexample(batch: Batch) -> str:
    """Return the steps and the finding for a terminal. Steps break only after commas, so that they remain Python."""
    wrapper, lines = textwrap.TextWrapper(WIDTH, break_long_words=False, break_on_hyphens=False), []
    steps = "\n".join([*batch.steps, *batch.final_steps]).splitlines()
    if batch.limits:
        lines += ["from tests.properties.limits import use_limits", "with use_limits({"]
        lines += [*(f'    "{name}": {value},' for name, value in batch.limits.items()), "}):"]
        wrapper.initial_indent = "    "
    for step in steps:
        wrapper.subsequent_indent = wrapper.initial_indent + ("#       " if step.startswith("#") else "    ")
        protected = UNBREAKABLE.sub(lambda found: found[0].replace(" ", "\0"), step)
        lines.append(wrapper.fill(protected).replace("\0", " "))
    lines.append("")
    wrapper.initial_indent = ""
    for line in batch.failure.splitlines():
        wrapper.subsequent_indent = " " * (len(line) - len(line.lstrip()) + 2)
        lines.append(wrapper.fill(line))
    return "\n".join(lines)


def _format_command(label: str, **options: object) -> str:
    """Return a label and the make command with these variables. A line that would be too long continues in the next."""
    lines = [f"{label}: make properties"]
    for word in (f"{name}={shlex.quote(str(value))}" for name, value in options.items() if value not in {None, ""}):
        if len(f"{lines[-1]} {word} \\") > WIDTH:
            lines.append(" ")
        lines[-1] += f" {word}"
    return " \\\n".join(lines)


def _report_failure(say: Say, task: Task, batch: Batch, examples: int, cpu_s: float) -> None:
    if task.store or task.name in MACHINES.keys() - {"cluster"}:  # these need a store, or draw within their steps
        batch.final_steps.append("# To run these steps, use the command below.")
    say(f"\n{format_counterexample(batch)}\n")
    shrunk = f"; shrunk in {batch.shrink_s:.0f}" if task.name in MACHINES else ""
    say(f"Found in {examples} examples and {cpu_s:.0f} CPU seconds{shrunk}.")
    say(_format_command("Repeat", ONLY=task.name, SEED=task.seed, BUG=task.bug, DB=task.store))
    if task.bug and task.name == "cluster":
        with use_limits(batch.limits):
            violation = replay(batch.steps[1:-1])  # only workers have the bug
        if violation:
            raise click.ClickException(f"these steps also fail without the seeded bug:\n{violation}")


def _run_searches(
    say: Say, names: Sequence[str], *, time_ms: int | None, bug: str | None, db: str | None, seed: int, jobs: int
) -> bool:
    """Search up to the first counterexample, and print the verdict. Return whether there is one."""
    totals = {name: Counter[str]() for name in names}
    reached, examples, cpu_s = Counter[str](), Counter[str](), defaultdict[str, float](float)
    say(textwrap.fill(f"Searching: {', '.join(totals)}", WIDTH, break_on_hyphens=False))
    with closing(search(plan_batches(list(totals), seed, time_ms, cpu_s), jobs, bug, db)) as batches:
        for task, batch in batches:
            totals[task.name].update(batch.counts)
            reached.update(batch.reached)
            cpu_s[task.name] += batch.search_s
            examples[task.name] += batch.counts["examples"]
            if batch.failure:
                _report_failure(say, task, batch, examples[task.name], sum(cpu_s.values()))
                examples[task.name] -= 1  # nothing has held in the example that failed
                say(f"\n{format_verdict(examples, (task.name, batch.failure.partition(':')[0]))}")
                return True
            say(f"seed {task.seed}: {task.name} passed {examples[task.name]} examples so far")
    say(f"\nNo property was violated in {sum(cpu_s.values()):.0f} CPU seconds. Exercised:")
    for name, counts in totals.items():
        say(_format_counts(name, counts))
    if reached:
        say(f"\n{format_situations(reached, examples['cluster'])}")
    unexercised = find_unexercised(totals)
    say(f"\n{format_verdict({name: count for name, count in examples.items() if name not in unexercised})}")
    if bug:
        raise click.ClickException(f"{bug} was not found. Search longer, or try: python -m tests.seeded_bugs {bug}")
    if unexercised:
        missing = "; ".join(f"{name} has counted no {what}" for name, what in unexercised.items())
        raise click.ClickException(f"these searches have checked too little for a verdict: {missing}")
    return False


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(["list", *NAMES]), metavar="[list|SEARCH]...")
@click.option(
    "--time",
    "time_ms",
    type=DurationMs(),
    help="Start batches of examples for this long, and at least one of each search.  "
    "[default: up to about a minute of CPU time for each search; 5m with --bug]",
)
@click.option("--bug", metavar="NAME", help="Inject this seeded bug.")
@click.option(
    "--db", type=click.Choice(STORES), help=f"The store, for: {', '.join(ON_ANY_STORE)}.  [default: mostly memory]"
)
@click.option("--seed", type=int, default=lambda: random.randrange(10**6), help="The first seed.  [default: random]")
@click.option("--jobs", type=click.IntRange(1), default=os.cpu_count(), help="Processes.  [default: one per core]")
def main(*, names: Sequence[str], time_ms: int | None, bug: str | None, db: str | None, seed: int, jobs: int) -> None:
    """Stop at the first counterexample."""
    if "list" in names:
        click.echo("\n".join(NAMES))
        return
    duration = None if time_ms is None else f"{time_ms / 1000:g}s"
    if bug:
        chosen = _choose_machine(bug)
        names, time_ms = names or [chosen], time_ms or BUG_SEARCH_MS
    if db and (others := [name for name in names if name not in ON_ANY_STORE]):
        text = f"{', '.join(others)} cannot use another store. These searches can: {', '.join(ON_ANY_STORE)}"
        raise click.BadParameter(text, param_hint="--db")
    with keep_transcript(seed) as say:
        say(_format_command("This run", ONLY=" ".join(names), SEED=seed, TIME=duration, BUG=bug, DB=db))
        if bug:
            say(textwrap.fill(f"Seeded bug: {BUGS[bug].what}.", WIDTH))
        names = names or (ON_ANY_STORE if db else NAMES)
        if _run_searches(say, names, time_ms=time_ms, bug=bug, db=db, seed=seed, jobs=jobs) and not bug:
            sys.exit(1)


if __name__ == "__main__":
    main(prog_name="python -m tests.properties")
