"""Inject the same three faults under each policy, and measure how many owners each actor id has.

Takes about 30 seconds for each row. Fails if `exclusive` has a duplicate owner or a target does not converge.
"""

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path

import click
import msgspec
from rich.console import Console

from callboard.transport import StatusError
from harness.cluster.processes import REPOSITORY, ProcessError
from harness.dapr.placement import placement_option
from harness.faults.compare.experiment import run_experiment
from harness.faults.compare.report import SIMULATED, draw_chart, format_markdown, make_table
from harness.faults.compare.results import Result
from harness.faults.compare.targets import list_targets
from harness.faults.nemesis.registry import NoEffectError
from harness.modelcheck.explore.__main__ import build_pages, write
from harness.modelcheck.tools import TlaError
from harness.tools.documents import write_section

OUTPUT = REPOSITORY / ".build" / "compare"
PUBLISHED_RESULTS = Path(__file__).with_name("published.json")
PUBLISHED_PAGE = REPOSITORY / "spec/guide/results.md"
PUBLISHED_CHART = REPOSITORY / "spec/guide/pictures/compare.svg"


def publish_results(results: Sequence[Result]) -> None:
    """Replace the guide's table and chart, and the data behind them."""
    PUBLISHED_RESULTS.write_bytes(msgspec.json.encode(results) + b"\n")
    PUBLISHED_CHART.write_text(draw_chart(results))
    write_section(PUBLISHED_PAGE, "<!-- compare -->", "<!-- end -->", format_markdown(results))


def link_counterexamples(results: Sequence[Result]) -> None:
    """Let TLC find the counterexample of each observed anomaly, and print a link to its tour."""
    anomalies, page = [each for each in results if each.duplicated_ids and each.counterexample], OUTPUT / "tlc.html"
    click.echo("\nFinding the same anomalies in the specification with TLC")
    try:
        write(page, build_pages([each.counterexample for each in anomalies], {}))
    except TlaError as error:
        raise click.ClickException(str(error)) from None
    click.echo("\nThe counterexamples, step by step:")
    for each in anomalies:
        click.echo(f"{each.target}, {each.fault}:\n  {page.as_uri()}#{each.counterexample}")


@click.command(help=__doc__)
@placement_option
@click.option("--publish", is_flag=True, help="Also replace the table and the chart in the guide.")
def main(*, placement: Path | None, publish: bool) -> None:
    """Measure each target, then report."""
    if placement is None:
        click.echo("To add Dapr's own service: make compare DAPR_PLACEMENT=path/to/placement")
    else:
        click.echo("Before 1.19, Dapr opens its health ports on every interface.")
        click.echo("harness/faults/compare/README.md shows how to confine them.")
    shutil.rmtree(OUTPUT, ignore_errors=True)
    results: list[Result] = []
    for target in list_targets(placement):
        try:
            results += asyncio.run(run_experiment(target, OUTPUT / target.name, click.echo))
        except (TimeoutError, ProcessError, NoEffectError, StatusError) as error:
            raise click.ClickException(f"{target.name}: {error}\nLogs: {OUTPUT / target.name}") from None
        (OUTPUT / "results.json").write_bytes(msgspec.json.encode(results))
    (chart := OUTPUT / "compare.svg").write_text(draw_chart(results))
    Console().print("", make_table(results))
    click.echo(f"{SIMULATED}\nChart: {chart.as_uri()}")
    if problems := [f"{each.target}, {each.fault}: {each.problem}" for each in results if each.problem]:
        raise click.ClickException("\n".join(problems))
    if publish:
        publish_results(results)
    link_counterexamples(results)


if __name__ == "__main__":
    main()
