"""The table and the plot of the overload benchmark."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from matplotlib.figure import Figure
from rich.table import Table

from harness.benchmarks.overload.generator import compute_p99
from harness.benchmarks.overload.host import COMPUTE_AFTER_WAIT_MS, COMPUTE_MS, WAIT_MS
from harness.benchmarks.overload.measure import LIGHT_RATE, RECOVERY_S, ROW_MS, Trial, Workload
from harness.benchmarks.plots import save_figure
from harness.tools.documents import make_terminal_table

TITLES = {
    "cpu": f"CPU-bound ({COMPUTE_MS} ms per call)",
    "paced": f"CPU-bound ({COMPUTE_AFTER_WAIT_MS} ms after a wait of {WAIT_MS} ms)",
    "store": f"Store-bound (PostgreSQL, {ROW_MS} ms per row)",
}
LEGEND = (
    "Throughput counts methods that ran; goodput counts results that arrived in time.\n"
    f"The light caller makes {LIGHT_RATE} writes/s meanwhile, which goodput does not count.\n"
    f"Recovery is measured at half the capacity, {RECOVERY_S} s after the overload."
)


def _describe(workload: Workload) -> str:
    callers = "local" if workload.local else "remote"
    details = f"actors: {workload.actors:,}, timeout: {workload.timeout_ms / 1000:g} s, {callers} callers"
    return f"{TITLES[workload.bottleneck]}\n{details}"


def _format_p99(values_s: Sequence[float]) -> str:
    return f"{1000 * compute_p99(values_s):,.0f}" if values_s else "-"


def _format_trial(trial: Trial) -> dict[str, str]:
    load, after = trial.load, trial.after
    return {
        "offered, calls/s": f"{len(load.lags_s) / load.seconds:,.0f}",
        "generator lag p99, ms": _format_p99(load.lags_s),
        "throughput, calls/s": f"{trial.throughput:,.0f}",
        "goodput, calls/s": f"{load.goodput:,.0f}",
        "goodput / capacity": f"{load.goodput / trial.capacity:.0%}",
        "rejected (not executed)": f"{load.rejected / len(load.lags_s):.0%}",
        "unknown outcome": f"{load.unknown_share:.2%}",
        "latency p99, ms": _format_p99(load.latencies_s),
        "light caller: served": f"{len(trial.light.latencies_s) / len(trial.light.lags_s):.0%}",
        "light caller: latency p99, ms": _format_p99(trial.light.latencies_s),
        "shortest remaining lease, s": f"{trial.lease_min_s:.1f}",
        "slowest health probe, ms": f"{1000 * trial.probe_max_s:,.0f}",
        "recovery: failed calls": str(after.rejected + after.unknown) if after.lags_s else "-",
        "recovery: latency p99, ms": _format_p99(after.latencies_s),
    }


def render_table(workload: Workload, trials: Sequence[Trial]) -> Table:
    """Return a table with one column for each offered load."""
    columns = [_format_trial(trial) for trial in trials]
    factors = (f"{trial.load.rate / trial.capacity:g}x" for trial in trials)
    rows = ((name, *(column[name] for column in columns)) for name in columns[0])
    table = make_terminal_table(_describe(workload), (f"capacity: {trials[0].capacity:,.0f} calls/s", *factors), rows)
    table.min_width = 50  # keeps the title from wrapping
    return table


def plot(results: Mapping[Workload, Sequence[Trial]]) -> Path:
    """Plot throughput and goodput against offered load, and return the file."""
    figure = Figure(figsize=(5.5 * len(results), 4), layout="constrained")
    for number, (workload, trials) in enumerate(results.items(), 1):
        axes = figure.add_subplot(1, len(results), number)
        offered = [len(trial.load.lags_s) / trial.load.seconds for trial in trials]
        throughput, capacity = [trial.throughput for trial in trials], trials[0].capacity
        axes.axhline(capacity, color="gray", linestyle=":", label="capacity (closed loop)")
        axes.plot(offered, throughput, "s--", markersize=9, fillstyle="none", label="throughput (methods run)")
        axes.plot(offered, [trial.load.goodput for trial in trials], "o-", label="goodput (answered in time)")
        lag_ms = 1000 * max(compute_p99(trial.load.lags_s) for trial in trials)
        axes.set_title(_describe(workload), fontsize=10)
        axes.set(xlabel=f"offered calls/s (generator lag p99: {lag_ms:.0f} ms)", ylabel="calls/s")
        axes.set(xlim=(0, None), ylim=(0, 1.15 * max(capacity, *throughput)))
        axes.legend(loc="lower right", frameon=False)
    return save_figure(figure, "goodput")
