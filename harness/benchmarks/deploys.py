"""Measure the impact of a rolling deploy on callers while long turns are running.

Runs three replicas and three hosts under continuous calls. New hosts replace the old ones one by one, and then each
replica is restarted.
"""

from pathlib import Path

import click
from attrs import define
from rich.console import Console

from harness.cluster.processes import run_benchmark
from harness.demo.load import pauses_ms
from harness.demo.tour import OLD as FIRST
from harness.demo.tour import Tour, open_tour
from harness.tools.documents import make_terminal_table


@define(eq=False)
class Deploy(Tour):
    """A demo tour that consists only of the rolling deploy."""

    first = FIRST
    turn_s: float = 60.0

    async def _run_events(self) -> None:
        await self.deploy(self.turn_s, replicas=True)


async def measure(directory: Path, turn_s: float, console: Console) -> Tour:
    """Run the deploy and return the finished tour."""
    async with open_tour(directory, console, Deploy) as tour:
        assert isinstance(tour, Deploy)
        tour.turn_s = turn_s
        await tour.run()
        return tour


def show(tour: Tour, turn_s: float) -> None:
    """Print the results and any failures."""
    (deploy,) = tour.events
    pause_ms = max(pauses_ms(tour.calls, deploy, tour.events, moved=moved) for moved in (True, False))
    rows = (
        ("calls", len(tour.calls)),
        ("calls that failed", sum(bool(call.failure) for call in tour.calls)),
        (f"turns of {turn_s:g} s", len(tour.long_turns)),
        ("of these cancelled or failed", sum(map(bool, tour.long_turns))),
        ("longest pause of an actor without such a turn, ms", pause_ms),
        ("the deploy took, s", round((deploy.ended_ns - deploy.begun_ns) / 1e9)),
    )
    Console().print(make_terminal_table("rolling deploy of three hosts and three replicas", ("", "count"), rows))
    for failure in tour.failures:
        Console().print(failure)


@click.command(help=__doc__)
@click.option(
    "--turn",
    "turn_s",
    type=click.FloatRange(1, 600),
    default=60,
    show_default=True,
    help="Long turn duration in seconds.",
)
def main(turn_s: float) -> None:
    """Measure, and print the table."""
    show(run_benchmark(lambda directory: measure(directory, turn_s, Console(stderr=True))), turn_s)


if __name__ == "__main__":
    main()
