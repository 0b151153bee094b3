"""Tables and the plot of the results."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median
from typing import TypeAlias

from attrs import frozen
from matplotlib.figure import Figure
from rich.table import Table

from harness.benchmarks.plots import COLORS
from harness.tools.documents import make_terminal_table

CONTENDERS = ("callboard", "row lock", "single UPDATE")


@frozen
class Run:
    """One contender's run of one workload. Commits (None for SQLite) and CPU times are per call."""

    calls_per_s: float
    p50_ms: float
    p99_ms: float
    commits: float | None
    caller_cpu_us: float
    host_cpu_us: float


Results: TypeAlias = Mapping[str, list[list[Run]]]
"""For each workload's title, the runs of each of `CONTENDERS`."""


def _format_median(runs: list[Run], field: str, style: str) -> str:
    values = [getattr(run, field) for run in runs]
    return "-" if None in values else format(median(values), style)


def render_tables(database: str, results: Results) -> tuple[Table, Table]:
    """Return the comparison of throughput, and the cost of callboard's calls."""
    throughput, costs = [], []
    styles = {"p50_ms": ".2f", "p99_ms": ".1f", "commits": ".2f", "caller_cpu_us": ".0f", "host_cpu_us": ".0f"}
    for title, contenders in results.items():
        rates = [[run.calls_per_s for run in runs] for runs in contenders]
        ours, *others = medians = [median(each) for each in rates]
        spread = max((max(each) - min(each)) / median(each) for each in rates)
        ratios = (f"{ours / other:.2f}" for other in others)
        throughput.append((title, *(f"{rate:,.0f}" for rate in medians), *ratios, f"{spread:.0%}"))
        costs.append((title, *(_format_median(contenders[0], *each) for each in styles.items())))
    compared = ("calls/s", "callboard", "row lock", "UPDATE", "x lock", "x UPDATE", "spread")
    per_call = ("per actor call", "p50 ms", "p99 ms", "commits", "caller CPU µs", "host CPU µs")
    return make_terminal_table(database, compared, throughput), make_terminal_table("", per_call, costs)


def plot_throughput(databases: Mapping[str, Results]) -> Figure:
    """Draw one bar chart for each database."""
    figure = Figure(figsize=(2 + 4 * len(databases), 5), layout="constrained")
    panels = figure.subplots(1, len(databases), sharex=True, sharey=True, squeeze=False)[0]
    for axes, (database, results) in zip(panels, databases.items(), strict=True):
        for index, name in enumerate(CONTENDERS):
            rates = [[run.calls_per_s for run in contenders[index]] for contenders in results.values()]
            ranges = [[abs(end(each) - median(each)) for each in rates] for end in (min, max)]
            rows = [row + 0.27 * (index - 1) for row in range(len(rates))]
            bars = axes.barh(rows, list(map(median, rates)), 0.25, xerr=ranges, color=COLORS[index], label=name)
            axes.bar_label(bars, fmt="{:,.0f}", padding=3, fontsize=8)
        axes.set_yticks(range(len(results)), list(results))
        axes.set_title(database, fontsize=10)
        axes.set_xlabel("calls per second (median and range)")
        axes.margins(x=0.15)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].invert_yaxis()
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=3, frameon=False)
    return figure
