"""Renders measurements as tables and as an SVG heat map. Each figure is the worst over the seeds of its cell."""

import math
from collections.abc import Iterator, Sequence
from html import escape
from itertools import groupby

from harness.simulation.matrix.cells import FLAPPING_SERVED_WITHIN_S, MODES, SERVED_WITHIN_S, Group
from harness.simulation.matrix.results import UNDISTURBED_PERCENT, Measurement, count_undisturbed, format_seconds
from harness.tools.documents import format_markdown_table

Runs = Sequence[Measurement]
"""Ordered by cell."""
HEADINGS = ("cell", "served", "p99", "worst class", "elect", "drain", "")
LEGEND = (
    "Worst run of each cell. served: time until all actors stay served; p99: latency from then on, without the "
    "method's own duration; worst class: the callers with the lowest share of successful calls; "
    "elect: running leaders replaced; drain: hosts drained automatically."
)
COUNTS = {"failed": "failed_calls", "cancel": "cancelled_turns", "evict": "evictions"}
WIDTH, LEFT, ROW = 960, 160, 24
INK, MISSED = "#17202a", "#f0a35e"
SHADES = (
    (1, "#f1f6fb"),
    (5, "#d3e4f3"),
    (10, "#a6cbe6"),
    (SERVED_WITHIN_S, "#6baed6"),
    (FLAPPING_SERVED_WITHIN_S, "#9e9ac8"),
)


def _split_cells(runs: Runs) -> list[Runs]:
    return [list(of_cell) for _, of_cell in groupby(runs, lambda run: run.cell)]


def _has_miss(runs: Runs) -> bool:
    return any(run.list_misses() for run in runs)


def make_row(runs: Runs) -> list[str]:
    """Return the values under `HEADINGS` for the runs of one cell."""
    verdict = "ERROR" if any(run.errors for run in runs) else "MISS" if _has_miss(runs) else ""
    latency_s, (share, name) = max(run.latency_s for run in runs), min(run.worst_class for run in runs)
    return [
        runs[0].cell.name,
        format_seconds(max(run.served_s for run in runs)),
        "-" if math.isinf(latency_s) else format_seconds(latency_s),
        "100%" if share == 1 else f"{name} {math.floor(100 * share)}%",
        str(max(run.step_downs for run in runs)),
        str(max(run.drains for run in runs)),
        verdict,
    ]


def format_line(row: Sequence[str]) -> str:
    """Format a row for a terminal of 80 columns."""
    return "{:30}{:>7}{:>7}{:>13}{:>6}{:>6} {:5}".format(*row)


def describe_misses(runs: Runs) -> Iterator[str]:
    """Yield a description of each cell that missed a target."""
    for of_cell in filter(_has_miss, _split_cells(runs)):
        missed = [run for run in of_cell if run.list_misses()]
        worst = max(missed, key=lambda run: (bool(run.errors), run.served_s))
        details = f"seed {worst.seed}: {', '.join(worst.list_misses())}"
        yield f"{worst.cell.name}, {len(missed)} of {len(of_cell)} runs ({details})."


def summarize(runs: Runs) -> str:
    """Return the totals as a paragraph."""
    cells, (undisturbed, total) = _split_cells(runs), count_undisturbed(runs)
    outright = [each for each in cells if each[0].cell.is_outright]
    text = (
        f"{sum(not _has_miss(each) for each in cells)} of {len(cells)} cells meet their targets in every run, "
        f"including {sum(not _has_miss(each) for each in outright)} of the {len(outright)} without a slow or "
        "flapping process. "
        f"{sum(bool(run.errors) for run in runs)} of {len(runs)} runs have a safety violation or another error."
    )
    if total:
        text += f" With one failed replica, {undisturbed} of {total} runs cancel no turn"
        text += f" ({undisturbed / total:.1%}; the target is {UNDISTURBED_PERCENT}%)."
    return text


def format_markdown(runs: Runs) -> str:
    """Return the complete report."""
    legend = (
        f"{LEGEND} failed: calls; cancel: turns on healthy hosts; evict: healthy hosts removed; "
        "share: most slots on one host; effects: fewest operations that the fault affected."
    )
    parts = [
        "# Fault matrix results",
        summarize(runs),
        "\n".join(f"- {each}" for each in describe_misses(runs)),
        legend,
    ]
    for group, cells in groupby(_split_cells(runs), lambda of_cell: of_cell[0].cell.group):
        rows = []
        for each in cells:
            *row, verdict = make_row(each)
            share, effects = max(run.largest_share for run in each), min(run.effects for run in each)
            counts = (str(max(getattr(run, name) for run in each)) for name in COUNTS.values())
            rows.append([*row, *counts, f"{share:.0%}", str(effects), verdict])
        parts += [
            f"## {group}",
            format_markdown_table((*HEADINGS[:-1], *COUNTS, "share", "effects", ""), rows, words=1),
        ]
    return "\n\n".join(filter(None, parts)) + "\n"


def _draw_text(x: float, y: float, text: str, style: str = "") -> str:
    return f'<text x="{x:g}" y="{y + 15:g}" {style}>{escape(text)}</text>'


def _draw_tile(x: float, y: float, width: float, text: str, color: str) -> str:
    box = f'<rect x="{x:g}" y="{y:g}" width="{width - 2:g}" height="{ROW - 2}" fill="{color}"/>'
    return box + _draw_text(x + width / 2 - 1, y, text, 'text-anchor="middle"')


def _draw_cell(x: float, y: float, width: float, runs: Runs) -> str:
    served_s = max(run.served_s for run in runs)
    text = format_seconds(served_s) + " *" * any(run.cancelled_turns for run in runs)
    if _has_miss(runs):
        return _draw_tile(x, y, width, f"{text} !", MISSED)
    return _draw_tile(x, y, width, text, next(color for limit_s, color in SHADES if served_s <= limit_s))


def draw_heat_map(runs: Runs) -> str:
    """Return an SVG with a row for each target and resource, and a column for each mode."""
    parts, y = [_draw_text(8, 8, "All actors served within")], 8 + ROW
    legend = [*((f"{limit_s} s", color) for limit_s, color in SHADES), ("! missed", MISSED)]
    parts += [_draw_tile(LEFT + 70 * at, 8, 70, *entry) for at, entry in enumerate(legend)]
    parts.append(_draw_text(LEFT + 70 * len(legend) + 12, 8, "* a run cancelled turns on a healthy host"))
    for group, of_group in groupby(_split_cells(runs), lambda of_cell: of_cell[0].cell.group):
        cells = {tuple(each[0].cell.name.rsplit("/", 1)): each for each in of_group}
        columns = MODES if group in {Group.PERMANENT, Group.TEMPORARY} else [column for _, column in cells]
        width = math.floor((WIDTH - LEFT - 8) / len(columns))
        parts.append(_draw_text(8, y + 10, group, 'font-size="14" font-weight="600"'))
        y += ROW + 6
        parts += [_draw_text(LEFT + width * (at + 0.5), y, it, 'text-anchor="middle"') for at, it in enumerate(columns)]
        rows = list(dict.fromkeys(row for row, _ in cells))
        parts += [_draw_text(8, y + ROW * at, row) for at, row in enumerate(rows, 1)]
        for (row, column), each in cells.items():
            parts.append(_draw_cell(LEFT + width * columns.index(column), y + ROW * (1 + rows.index(row)), width, each))
        y += ROW * (1 + len(rows))
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + 8}" width="{WIDTH}" role="img" '
        f'aria-label="Recovery time for each fault" font-family="system-ui, sans-serif" font-size="12" fill="{INK}">'
    )
    return "\n".join([head, '<rect width="100%" height="100%" fill="#fff"/>', *parts, "</svg>\n"])
