"""Renders results as a terminal table, a Markdown table and an SVG chart."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape

from rich.table import Table

from harness.cluster.processes import REPOSITORY
from harness.faults.compare.results import Result
from harness.faults.compare.targets import FAULTS
from harness.faults.report.charts import choose_step
from harness.faults.samples import SAMPLED_IDS
from harness.modelcheck.manifest import load_suite
from harness.tools.documents import format_markdown_table, make_terminal_table

HEADINGS = ("Fault", "Target", "Two owners", "Unserved", "Converged")
SIMULATED = "The sidecars are simulated: they speak Dapr's protocol, but run no actors."
WIDTH, LEFT, TOP, PANEL, GAP, ROW, PLOT = 1000, 92, 66, 280, 26, 74, 48
DUPLICATED, UNSERVED, BAND, INK, SOFT = "#d55e00", "#0072b2", "#eceef1", "#17202a", "#56616c"


def _describe_duplicates(result: Result) -> str:
    count = result.duplicated_ids
    return f"{count} {'id' if count == 1 else 'ids'}, {result.duplicated_s:.1f} s" if count else "none"


def _describe_convergence(result: Result) -> str:
    return "never" if result.converged_s is None else f"{result.converged_s:.1f} s"


def _iter_rows(results: Sequence[Result]) -> Iterator[tuple[Result, list[str]]]:
    for fault in FAULTS:
        for number, each in enumerate(each for each in results if each.fault == fault):
            measured = _describe_duplicates(each), f"{each.unserved_s:.1f} s", _describe_convergence(each)
            yield each, ["" if number else fault, each.target, *measured]


def make_table(results: Sequence[Result]) -> Table:
    """Return the table for a terminal of 80 columns."""
    title = f"Owners of {len(SAMPLED_IDS)} sampled actor ids; convergence counts from the heal"
    return make_terminal_table(title, HEADINGS, (cells for _, cells in _iter_rows(results)), words=2)


def format_markdown(results: Sequence[Result]) -> str:
    """Return the table for the top-level README, where each anomaly links to the description of its counterexample."""
    suite, rows = load_suite(REPOSITORY / "tla"), []
    for result, cells in _iter_rows(results):
        if result.duplicated_ids and result.counterexample:
            page = suite.config(result.counterexample).source.with_name("README.md").relative_to(REPOSITORY)
            cells[2] = f'[{cells[2]}]({page} "{result.counterexample}")'
        rows.append(cells)
    return format_markdown_table(HEADINGS, rows, words=2)


def _draw_text(x: float, y: float, text: str, style: str = f'fill="{SOFT}"') -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{escape(text, quote=False)}</text>'


def _draw_box(x: float, y: float, width: float, height: float, color: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" fill="{color}"/>'


def _draw_panel(result: Result, left: float, top: float, px_per_s: float) -> Iterator[str]:
    bottom = top + PLOT
    yield _draw_box(left, top, result.healed_s * px_per_s, PLOT, BAND)
    for span in result.spans:
        x, y, width = left + span.start_s * px_per_s, bottom, (span.end_s - span.start_s) * px_per_s
        for count, color in ((span.duplicated, DUPLICATED), (span.unserved, UNSERVED)):
            if height := PLOT * count / len(SAMPLED_IDS):
                y -= height
                yield _draw_box(x, y, width, height, color)
    yield _draw_box(left, bottom, PANEL, 1, SOFT)
    if result.converged_s is not None:
        yield _draw_box(left + (result.healed_s + result.converged_s) * px_per_s, top, 2, PLOT, INK)
    yield _draw_text(left, top - 5, f"two owners: {_describe_duplicates(result)}; unserved: {result.unserved_s:.1f} s")


def draw_chart(results: Sequence[Result]) -> str:
    """Return an SVG with a row for each target and a column for each fault, all on the same scales."""
    targets = list(dict.fromkeys(each.target for each in results))
    last_s = 1 + max(span.end_s for each in results for span in each.spans)
    axis_y, step_s = TOP + ROW * len(targets), choose_step(last_s, 6)
    height, bold = axis_y + 36, f'fill="{INK}" font-size="14" font-weight="600"'
    parts = [_draw_box(0, 0, WIDTH, height, "#fff")]
    legend = (
        (DUPLICATED, 12, "ids with two owners"),
        (UNSERVED, 12, "ids with no owner"),
        (BAND, 12, "fault active"),
        (INK, 2, "healed and converged"),
    )
    for number, (color, width, text) in enumerate(legend):
        x = LEFT + number * (WIDTH - LEFT) / len(legend)
        parts += [_draw_box(x, 10, width, 12, color), _draw_text(x + width + 6, 20, text)]
    parts += [_draw_text(8, TOP + ROW * row + 38, name, bold) for row, name in enumerate(targets)]
    for column, fault in enumerate(FAULTS):
        left = LEFT + column * (PANEL + GAP)
        parts.append(_draw_text(left, TOP - 18, fault.capitalize(), bold))
        for result in (each for each in results if each.fault == fault):
            parts += _draw_panel(result, left, TOP + 10 + ROW * targets.index(result.target), PANEL / last_s)
        for at_s in (number * step_s for number in range(int(last_s / step_s) + 1)):
            parts.append(
                _draw_text(left + at_s * PANEL / last_s, axis_y, f"{at_s:g} s", f'fill="{SOFT}" text-anchor="middle"')
            )
    parts.append(_draw_text(LEFT, axis_y + 24, f"Full height is all {len(SAMPLED_IDS)} sampled actor ids. {SIMULATED}"))
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img" '
        'aria-label="Actor ids with two owners or none, over time" font-family="system-ui, sans-serif" '
        'font-size="12" shape-rendering="crispEdges">'
    )
    return "\n".join([head, *parts, "</svg>\n"])
