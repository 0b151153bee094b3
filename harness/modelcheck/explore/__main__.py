"""The command line: ``python -m harness.modelcheck.explore``."""

import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import click

from harness.modelcheck.execute import execute
from harness.modelcheck.explain import parse_steps
from harness.modelcheck.explore.content import build_graph_page, build_tour_page, specified_name
from harness.modelcheck.explore.tours import TOURS
from harness.modelcheck.graph import build_state_graph
from harness.modelcheck.manifest import Suite, load_suite
from harness.modelcheck.plan import make_config_task, make_mutant_task
from harness.modelcheck.tools import TlaError, find_tools

REPOSITORY = Path(__file__).resolve().parents[3]
GRAPHS = {
    "MCExclusiveHandoff_Small": "Exclusive: a slot moves between two hosts",
    "MCBarrierDissemination_LeaderChange": "Barrier: a table reaches two hosts while the leader changes",
}


def build_pages(tours: Iterable[str], graphs: dict[str, str]) -> list[dict[str, Any]]:
    """Run TLC to generate the page data.

    Args:
        tours: Keys of `TOURS`.
        graphs: Titles by config name, for full state graphs. The configs must not use VIEW or SYMMETRY.

    Returns:
        The data for each tour and graph.

    Raises:
        TlaError: TLC cannot run, or a result is unexpected.
    """
    suite = load_suite(REPOSITORY / "tla")
    found = [_build_tour(suite, name) for name in tours]
    for name, title in graphs.items():
        click.echo(f"{name}: all states")
        config = suite.config(name)
        graph = build_state_graph(make_config_task(config).job, specified_name)
        found.append(build_graph_page(name, title, config.source.with_suffix(".tla"), graph))
    return found


def _build_tour(suite: Suite, name: str) -> dict[str, Any]:
    if mutant := next((each for each in suite.mutants if name == f"{each.module}.{each.name}"), None):
        config, task, violated = suite.config(mutant.config), make_mutant_task(suite, mutant), mutant.killed_by
    else:
        config = suite.config(name)
        task, violated = make_config_task(config), "" if config.kind == "reachability" else config.violates
    (outcome,) = execute([task], find_tools(), REPOSITORY / ".build" / "modelcheck", 1)
    if outcome.verdict.surprises or not outcome.run.output.trace:
        raise TlaError(f"{name} does not show the expected behavior: {'; '.join(outcome.verdict.surprises)}")
    steps = parse_steps(outcome.run.output.trace)
    click.echo(f"{name}: a tour of {len(steps)} states")
    return build_tour_page(name, TOURS[name], config.source.with_suffix(".tla"), steps, violated)


def write(target: Path, content: list[dict[str, Any]]) -> None:
    """Write the page as one self-contained HTML file."""
    frame = Path(__file__).with_name("page.html").read_text(encoding="utf-8")
    data = json.dumps(content, separators=(",", ":")).replace("</", "<\\/")
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_text(frame.replace("/*CONTENT*/[]", data), encoding="utf-8")


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Build a web page for stepping through the specification's counterexamples and models."""
    target = REPOSITORY / ".build" / "explore.html"
    try:
        write(target, build_pages(TOURS, GRAPHS))
    except TlaError as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(2)
    click.echo(f"Open {target.as_uri()} in a browser")


if __name__ == "__main__":
    main()
