"""The command line: ``python -m harness.modelcheck.explore``."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import click

from harness.modelcheck.execute import execute
from harness.modelcheck.explain import parse_steps
from harness.modelcheck.explore.content import build_graph_page, build_tour_page, specified_name
from harness.modelcheck.graph import build_state_graph
from harness.modelcheck.manifest import load_suite
from harness.modelcheck.plan import make_config_task
from harness.modelcheck.tools import TlaError, find_tools

REPOSITORY = Path(__file__).resolve().parents[3]
TOURS = {
    "MCUpstreamBarrier_BadDoubleActivation": "Dapr today: one actor runs in two hosts",
    "MCUpstreamBarrier_BadLeaderForgets": "Dapr today: a new leader knows nobody",
    "MCUpstreamBarrier_BadSameVersion": "Dapr today: two tables with one number",
    "MCExclusiveHandoff_ReachHandoffAcrossLeaderChange": "Exclusive: a slot moves while the leader changes",
    "MCExclusiveHandoff_ReachServedWithZombie": "Exclusive: a restarted host serves beside its former life",
    "MCExclusiveHandoff_ReachGrantAfterLeaseRanOut": "Exclusive: a silent host is removed, and its lease runs out",
    "MCRetainedActors_ReachServedDuringTurn": "Exclusive: an actor finishes its turn while its slot moves",
    "MCLeases_BadRoundedUp": "Leases: a wait that is one unit too short",
}
GRAPHS = {
    "MCExclusiveHandoff_Small": "Exclusive: a slot moves between two hosts",
    "MCBarrierDissemination_LeaderChange": "Barrier: a table reaches two hosts while the leader changes",
}


def build_pages(tours: dict[str, str], graphs: dict[str, str]) -> list[dict[str, Any]]:
    """Let TLC write the states of configs: `tours` violate a property, `graphs` have neither view nor symmetry.

    Raises:
        TlaError: TLC cannot run, or a config has another outcome.
    """
    suite = load_suite(REPOSITORY / "tla")
    tasks = [make_config_task(suite.config(name)) for name in tours]
    found = []
    for outcome in execute(tasks, find_tools(), REPOSITORY / ".build" / "modelcheck", 1):
        name = outcome.task.name
        if not outcome.run.output.trace:
            raise TlaError(f"{name} shows no behaviour: {'; '.join(outcome.verdict.surprises)}")
        config = suite.config(name)
        end = config.why if config.kind == "reachability" else f"{config.violates} does not hold here."
        module = config.source.with_suffix(".tla")
        click.echo(f"{name}: a tour of {len(outcome.run.output.trace)} states")
        found.append(build_tour_page(name, tours[name], module, parse_steps(outcome.run.output.trace), end))
    for name, title in graphs.items():
        click.echo(f"{name}: all states")
        config = suite.config(name)
        graph = build_state_graph(make_config_task(config).job, specified_name)
        found.append(build_graph_page(name, title, config.source.with_suffix(".tla"), graph))
    return found


def write(target: Path, content: list[dict[str, Any]]) -> None:
    """Write the page: one file that needs nothing else."""
    frame = Path(__file__).with_name("page.html").read_text(encoding="utf-8")
    data = json.dumps(content, separators=(",", ":")).replace("</", "<\\/")
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_text(frame.replace("/*CONTENT*/[]", data), encoding="utf-8")


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Write a page that steps through models of the specification: tours of counterexamples first."""
    target = REPOSITORY / ".build" / "explore.html"
    try:
        write(target, build_pages(TOURS, GRAPHS))
    except TlaError as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(2)
    click.echo(f"written: open {target.as_uri()} in a browser")


if __name__ == "__main__":
    main()
