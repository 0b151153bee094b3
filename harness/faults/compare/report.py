"""Renders results as a terminal table, a Markdown table and an SVG chart."""

import textwrap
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

# The chart's layout, in SVG units. A phone scales it to about 340 pixels, so a wider chart would be illegible.
WIDTH = 410
MARGIN = 6
PANEL = 126
GAP = 10
PLOT = 34
LINE = 15
TOP = 88
ROW = 94
DISPLAYED_WIDTH = 520

DUPLICATED = "#d55e00"
UNSERVED = "#0072b2"
BAND = "#eceef1"
INK = "#17202a"
SOFT = "#56616c"
BOLD = f'fill="{INK}" font-weight="600"'


def _describe_duplicates(result: Result) -> str:
    count = result.duplicated_ids
    return f"{count} {'id' if count == 1 else 'ids'}, {result.duplicated_s:.1f} s" if count else "none"


def _describe_convergence(result: Result) -> str:
    return "never" if result.converged_s is None else f"{result.converged_s:.1f} s"


def _iter_rows(results: Sequence[Result]) -> Iterator[tuple[Result, list[str]]]:
    for fault in FAULTS:
        for number, result in enumerate(result for result in results if result.fault == fault):
            measured = _describe_duplicates(result), f"{result.unserved_s:.1f} s", _describe_convergence(result)
            yield result, ["" if number else fault, result.target, *measured]


def make_table(results: Sequence[Result]) -> Table:
    """Return the table for a terminal of 80 columns."""
    title = f"Owners of {len(SAMPLED_IDS)} sampled actor ids; convergence counts from the heal"
    return make_terminal_table(title, HEADINGS, (cells for _, cells in _iter_rows(results)), words=2)


def format_markdown(results: Sequence[Result]) -> str:
    """Return the table for the guide, where each anomaly links to the description of its counterexample."""
    suite, rows = load_suite(REPOSITORY / "tla"), []
    for result, cells in _iter_rows(results):
        if result.duplicated_ids and result.counterexample:
            page = suite.config(result.counterexample).source.with_name("README.md").relative_to(REPOSITORY)
            cells[2] = f'[{cells[2]}](../../{page} "{result.counterexample}")'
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
        x = left + span.start_s * px_per_s
        y = bottom
        width = (span.end_s - span.start_s) * px_per_s
        for count, color in ((span.duplicated, DUPLICATED), (span.unserved, UNSERVED)):
            if height := PLOT * count / len(SAMPLED_IDS):
                y -= height
                yield _draw_box(x, y, width, height, color)
    yield _draw_box(left, bottom, PANEL, 1, SOFT)
    if result.converged_s is not None:
        yield _draw_box(left + (result.healed_s + result.converged_s) * px_per_s, top, 1.5, PLOT, INK)
    duplicated = f"{result.duplicated_s:.1f} s" if result.duplicated_ids else "none"
    yield _draw_text(left, bottom + LINE, f"two owners: {duplicated}")
    yield _draw_text(left, bottom + 2 * LINE, f"unserved: {result.unserved_s:.1f} s")


def _draw_legend() -> Iterator[str]:
    entries = (
        (DUPLICATED, 12, "ids with two owners"),
        (UNSERVED, 12, "ids with no owner"),
        (BAND, 12, "fault active"),
        (INK, 1.5, "healed and converged"),
    )
    for number, (color, width, text) in enumerate(entries):
        row, column = divmod(number, 2)
        x = MARGIN + column * WIDTH / 2
        y = MARGIN + row * (LINE + 3)
        yield _draw_box(x, y, width, 12, color)
        yield _draw_text(x + 18, y + 11, text)


def _draw_axis(left: float, top: float, last_s: float) -> Iterator[str]:
    step_s = choose_step(last_s, 2)
    for number in range(int(last_s / step_s) + 1):
        x = left + number * step_s * PANEL / last_s
        yield _draw_box(x, top, 1, 5, SOFT)
        anchor = "middle" if number else "start"
        yield _draw_text(x, top + LINE + 2, f"{number * step_s:g} s", f'fill="{SOFT}" text-anchor="{anchor}"')
    yield _draw_box(left, top, PANEL, 1, SOFT)


def draw_chart(results: Sequence[Result]) -> str:
    """Return an SVG with a row for each target and a column for each fault, all on the same scales."""
    targets = list(dict.fromkeys(result.target for result in results))
    last_s = 1 + max(span.end_s for result in results for span in result.spans)
    axis_y = TOP + ROW * len(targets)
    notes = textwrap.wrap(f"Full height is all {len(SAMPLED_IDS)} sampled actor ids. {SIMULATED}", 58)
    height = axis_y + LINE * (len(notes) + 2)
    parts = [_draw_box(0, 0, WIDTH, height, "#fff"), *_draw_legend()]
    parts += [_draw_text(MARGIN, TOP + ROW * row + 12, name, BOLD) for row, name in enumerate(targets)]
    for column, fault in enumerate(FAULTS):
        left = MARGIN + column * (PANEL + GAP)
        for number, line in enumerate(textwrap.wrap(fault.capitalize(), 14)):
            parts.append(_draw_text(left, TOP - 25 + LINE * number, line, BOLD))
        measured = {result.target: result for result in results if result.fault == fault}
        for row, name in enumerate(targets):
            top = TOP + ROW * row + 18
            if name in measured:
                parts += _draw_panel(measured[name], left, top, PANEL / last_s)
            else:
                parts.append(_draw_text(left, top + PLOT / 2 + 4, "not measured"))
        parts += _draw_axis(left, axis_y, last_s)
    parts += [_draw_text(MARGIN, axis_y + LINE * (number + 2.5), line) for number, line in enumerate(notes)]
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{DISPLAYED_WIDTH}" role="img" '
        'aria-label="Actor ids with two owners or none, over time" font-family="system-ui, sans-serif" '
        'font-size="12.5" shape-rendering="crispEdges">'
    )
    return "\n".join([head, *parts, "</svg>\n"])
