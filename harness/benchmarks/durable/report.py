"""Tables and the plot of the results."""

from collections.abc import Callable, Mapping
from statistics import median

from attrs import frozen
from matplotlib.figure import Figure
from rich.table import Table

from harness.benchmarks.plots import COLORS
from harness.tools.documents import make_terminal_table

CONTENDERS = OURS, ROW_LOCK, ORM_LOCK, UPDATE, RESTATE = "callboard", "row lock", "ORM lock", "UPDATE", "Restate"


@frozen
class Run:
    """One contender's run of one workload. Commits (None for SQLite) and CPU times are per call."""

    calls_per_s: float
    p50_ms: float
    p99_ms: float
    commits: float | None
    cpu_us: Mapping[str, float]
    """By process: the caller, and the contender's own, such as database and host."""


type Results = Mapping[str, Mapping[str, list[Run]]]
"""For each workload's title, the runs of those `CONTENDERS` that can run it."""


_DETAILS: dict[str, tuple[Callable[[Run], float | None], str]] = {
    "p50 ms": (lambda run: run.p50_ms, ".2f"),
    "p99 ms": (lambda run: run.p99_ms, ".1f"),
    "commits": (lambda run: run.commits, ".2f"),
    "caller µs": (lambda run: run.cpu_us["caller"], ",.0f"),
    "host µs": (lambda run: run.cpu_us["host"], ",.0f"),
    "database µs": (lambda run: run.cpu_us.get("database"), ",.0f"),
}


def _format_median(runs: list[Run] | None, read: Callable[[Run], float | None], style: str = ",.0f") -> str:
    values = [value for value in map(read, runs or ()) if value is not None]
    return format(median(values), style) if values else "-"


def render_tables(database: str, results: Results) -> list[Table]:
    """Return the comparisons of throughput and of CPU time, and the details of callboard's calls."""
    names = [name for name in CONTENDERS if any(name in contenders for contenders in results.values())]
    throughput, speedups, cpu, details = [], [], [], []
    for title, contenders in results.items():
        rates = {name: [run.calls_per_s for run in runs] for name, runs in contenders.items()}
        spread = max((max(each) - min(each)) / median(each) for each in rates.values())
        medians = (_format_median(contenders.get(name), lambda run: run.calls_per_s) for name in names)
        ratios = (f"{median(rates[OURS]) / median(rates[name]):.2f}" if name in rates else "-" for name in names[1:])
        throughput.append((title, *medians, f"{spread:.0%}"))
        speedups.append((title, *ratios))
        totals = (_format_median(contenders.get(name), lambda run: sum(run.cpu_us.values())) for name in names)
        cpu.append((title, *totals))
        details.append((title, *(_format_median(contenders[OURS], *column) for column in _DETAILS.values())))
    return [
        make_terminal_table(database, ("calls/s", *names, "spread"), throughput),
        make_terminal_table("", ("callboard's calls/s divided by", *names[1:]), speedups),
        make_terminal_table("", ("CPU µs per call, all processes", *names), cpu),
        make_terminal_table("", ("per actor call", *_DETAILS), details),
    ]


def plot_throughput(databases: Mapping[str, Results]) -> Figure:
    """Draw one bar chart for each database."""
    figure = Figure(figsize=(2 + 4 * len(databases), 8.5), layout="constrained")
    panels = figure.subplots(1, len(databases), sharex=True, sharey=True, squeeze=False)[0]
    for axes, (database, results) in zip(panels, databases.items(), strict=True):
        for index, name in enumerate(CONTENDERS):
            found = {
                row + 0.18 * (list(each).index(name) - (len(each) - 1) / 2): each[name]
                for row, each in enumerate(results.values())
                if name in each
            }
            if not (rates := [[run.calls_per_s for run in runs] for runs in found.values()]):
                continue
            ranges = [[abs(end(each) - median(each)) for each in rates] for end in (min, max)]
            bars = axes.barh([*found], list(map(median, rates)), 0.17, xerr=ranges, color=COLORS[index], label=name)
            axes.bar_label(bars, fmt="{:,.0f}", padding=3, fontsize=8)
        axes.set_yticks(range(len(results)), list(results))
        axes.set_title(database, fontsize=10)
        axes.set_xlabel("calls per second (median and range)")
        axes.margins(x=0.15)
        axes.locator_params(axis="x", nbins=5)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].invert_yaxis()
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=5, frameon=False)
    return figure
