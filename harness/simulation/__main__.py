"""Simulate clusters on virtual time. Each run is determined by its seed.

Run a campaign with `--seeds 1-1000 --jobs 2`, and replay one run with `--seed 17 --log`.

Replicas share an in-memory log for speed. With --embedded they run the real Raft engine on faulty disks. With
--agents, the cluster has agents and their services instead of hosts.
Exits with 1 if a property is violated.
"""

import sys
from contextlib import nullcontext
from typing import Any

import click
from attrs import asdict, evolve

from harness.seeded_bugs import BUGS, Scope, inject_bug
from harness.simulation.campaign import Totals, parse_seeds, run_seeds
from harness.simulation.plan import Plan, draw, draw_agents
from harness.simulation.run import Result, run_plan
from harness.simulation.shrink import shrink


@click.command(help=__doc__)
@click.option("--seeds", default="1-100", show_default=True, help="First and last seed.")
@click.option("--seed", type=int, help="Run a single seed.")
@click.option("--jobs", type=click.IntRange(1), default=1, show_default=True, help="Number of worker processes.")
@click.option(
    "--bug",
    type=click.Choice([name for name, each in BUGS.items() if each.needs is not Scope.PROCESSES]),
    metavar="NAME",
    help="Inject this seeded bug and stop at the first violation.",
)
@click.option("--embedded", is_flag=True, help="Use the embedded Raft engine on faulty disks.")
@click.option("--agents", is_flag=True, help="Run agents and their services instead of hosts.")
@click.option("--log", is_flag=True, help="With --seed: print every event.")
@click.option("--shrink", "shrinks", is_flag=True, help="With --seed: minimize a failing plan first.")
@click.option("--faults", help="With --seed: keep only the faults with these numbers, as in 0,3,4 (- for none).")
def main(  # noqa: PLR0917 - one parameter per option
    seeds: str,
    seed: int | None,
    jobs: int,
    bug: str | None,
    embedded: bool,
    agents: bool,
    log: bool,
    shrinks: bool,
    faults: str | None,
) -> None:
    """Run the selected seeds."""
    if bug and BUGS[bug].part == "engine" and not embedded:
        raise click.UsageError(f"{bug} is a bug of the embedded engine, which runs only with --embedded")
    if bug and BUGS[bug].part == "lending" and not agents:
        raise click.UsageError(f"{bug} is a bug of the agent, which runs only with --agents")
    if agents and embedded:
        raise click.UsageError(
            "--agents needs the in-memory log. For the embedded engine: make properties ONLY=cluster"
        )
    if seed is not None:
        plan = draw_agents(seed) if agents else draw(seed, embedded=embedded)
        with inject_bug(BUGS[bug]) if bug else nullcontext():
            result = _run_one(_reduce_plan(plan, faults), log=log, shrinks=shrinks)
        click.echo(_describe(result))
        sys.exit(bool(result.violated))
    if log or shrinks or faults:
        raise click.UsageError("--log, --shrink and --faults need --seed")
    summary = _run_campaign(parse_seeds(seeds), jobs, bug or "", embedded=embedded, agents=agents).summary()
    click.echo(_format_table(summary))
    sys.exit(bool(summary["violations"]))


def _reduce_plan(plan: Plan, faults: str | None) -> Plan:
    if faults is None:
        return plan
    try:
        numbers = [] if faults == "-" else [int(each) for each in faults.split(",")]
        return evolve(plan, faults=tuple(plan.faults[at] for at in numbers))
    except ValueError, IndexError:
        text = f"{faults!r}: the plan has faults 0 to {len(plan.faults) - 1}"
        raise click.BadParameter(text, param_hint="--faults") from None


def _run_one(plan: Plan, *, log: bool, shrinks: bool) -> Result:
    if shrinks:
        smaller = shrink(plan)
        numbers = [str(plan.faults.index(fault)) for fault in smaller.faults if fault in plan.faults]
        if smaller is plan:
            click.echo("no smaller plan was found that breaks a property")
        elif len(numbers) == len(smaller.faults):
            click.echo(
                f"approximate replay (keep your other options): --seed {plan.seed} --faults {','.join(numbers) or '-'}"
            )
        plan = smaller
    for name, value in asdict(plan, recurse=False).items():
        if name != "faults":
            click.echo(f"{name}: {value}")
    for number, fault in enumerate(plan.faults):
        click.echo(f"fault {number}: {fault}")
    return run_plan(plan, say=click.echo if log else None)


def _describe(result: Result) -> str:
    passed = "no violation was found, but linearizability is undecided" if result.undecided else "every property held"
    verdict = f"{result.violated}: {result.text}" if result.violated else passed
    return f"seed {result.seed}: {verdict}\n{result.simulated_s:.1f} s simulated, digest {result.digest}"


def _run_campaign(seeds: range, jobs: int, bug: str, *, embedded: bool, agents: bool) -> Totals:
    totals = Totals(embedded, agents=agents)
    for result in run_seeds(seeds, jobs=jobs, bug=bug, embedded=embedded, agents=agents):
        totals.results.append(result)
        if len(totals.results) % 10 == 0:
            click.echo(f"{len(totals.results)} of {len(seeds)} seeds done", err=True)
        if result.violated:
            options = " --embedded" * embedded + " --agents" * agents + (f" --bug {bug}" if bug else "")
            click.echo(f"seed {result.seed}: {result.violated}: {result.text}", err=True)
            click.echo(f"  replay: python -m harness.simulation --seed {result.seed}{options} --log", err=True)
            if bug:
                break
    return totals


def _format_table(summary: dict[str, Any]) -> str:
    """Format the summary with one statistic per line."""
    lines = []
    for name, value in summary.items():
        if isinstance(value, dict):
            heading = f"{name} (all / with an effect)" if name in {"faults", "perturbations"} else name
            lines += [f"{heading}:", *(f"  {key}: {_format_value(each, ' / ')}" for key, each in value.items())]
        else:
            lines.append(f"{name}: {_format_value(value, ', ')}")
    return "\n".join(lines)


def _format_value(value: Any, between: str) -> str:
    return (between.join(map(str, value)) or "none") if isinstance(value, list) else str(value)


if __name__ == "__main__":
    main()
