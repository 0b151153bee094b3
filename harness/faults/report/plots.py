"""Operations over time: how long they took, and how they ended."""

import math
from collections.abc import Sequence

from harness.checkers.history import Operation
from harness.faults.report.view import View, render_legend

HEIGHT = 190.0
TOP = 26.0
OUTCOMES = (("ok", "succeeded"), ("fail", "rejected"), ("info", "unknown"))
COLOURS = [(f"var(--{name})", words) for name, words in OUTCOMES]
GROUPS = (("Membership", "members"), ("Actor calls", "list/"), ("Host weights", "mark/"))


def plot_latencies(view: View) -> str:
    """Plot each operation's latency, colored by outcome. Unknown outcomes appear at the top."""
    parts = []
    for title, kind in GROUPS:
        operations = [one for one in view.history.operations if one.key.startswith(kind)]
        if operations:
            parts.append(f"<h3>{title}</h3>" + _plot_latency(view, operations, title))
    return "".join(parts) + render_legend(COLOURS)


def _plot_latency(view: View, operations: Sequence[Operation], title: str) -> str:
    chart = view.make_chart(HEIGHT, f"latency of {title}")
    taken = [ms for one in operations if (ms := _duration_ms(one)) is not None]
    low, high = 0.5, max(20.0, *taken) if taken else 20.0

    def y(ms: float) -> float:
        share = (math.log10(max(ms, low)) - math.log10(low)) / (math.log10(high) - math.log10(low))
        return HEIGHT - 6 - share * (HEIGHT - 6 - TOP)

    level = 1
    while level < high:
        chart.draw_level(y(level), f"{level} ms" if level < 1000 else f"{level // 1000} s")
        level *= 10
    chart.draw_name(14, "unknown")
    for outcome, _ in OUTCOMES:
        points = []
        for one in operations:
            if one.outcome.value == outcome:
                ms = _duration_ms(one)
                points.append((view.to_seconds(one.called_ns), 10.0 if ms is None else y(ms)))
        chart.draw_dots(points, f"var(--{outcome})")
    return chart.to_svg()


def _duration_ms(operation: Operation) -> float | None:
    return None if operation.returned_ns is None else (operation.returned_ns - operation.called_ns) / 1e6
