"""Charts the table version of each process over time."""

from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise

from callboard.core.state.versions import COUNTER_BITS
from harness.checkers.history import Note
from harness.checkers.placement import group_samples
from harness.faults.report.view import View, render_legend

ROW = 20
NEWEST, BEHIND = "var(--ok)", "var(--fail)"


def plot_versions(view: View) -> str:
    """Draw a row for each host, router, watch and sidecar, coloured by whether any process has a newer table."""
    end_ns = next((note.at_ns for note in view.history.iter_notes("stopping")), view.history.span_ns()[1])
    samples = group_samples(note for note in view.history.notes if note.at_ns < end_ns)
    if not samples:
        return ""
    first_seen_ns: dict[int, int] = {}
    for note in sorted((note for notes in samples.values() for note in notes), key=lambda note: note.at_ns):
        first_seen_ns.setdefault(note.fields["version"], note.at_ns)
    chart = view.make_chart(ROW * len(samples) + 8, "table version of each process over time")
    for row, (name, notes) in enumerate(sorted(samples.items())):
        y = row * ROW + 4
        chart.draw_name(y + 13, name)
        for version, since_ns, until_ns in _iter_spans(view, name, notes, end_ns):
            outdated_ns = min((at_ns for each, at_ns in first_seen_ns.items() if each > version), default=until_ns)
            first_s, split_s, last_s = map(
                view.to_seconds, (since_ns, min(max(since_ns, outdated_ns), until_ns), until_ns)
            )
            label = str(version % (1 << COUNTER_BITS))
            for span, colour, state in (((first_s, split_s), NEWEST, "newest"), ((split_s, last_s), BEHIND, "behind")):
                if span[0] < span[1]:
                    look = f'fill="{colour}" stroke="var(--card)" stroke-width="0.6"'
                    chart.draw_styled_bar(span, y + 2, ROW - 5, look, f"{name}: version {label} ({state})")
            if chart.x(last_s) - chart.x(first_s) > 7 * len(label) + 5:
                chart.draw_text(first_s, y + 13.5, label, style="on")
    return chart.to_svg() + render_legend(
        [(NEWEST, "newest table (number: version)"), (BEHIND, "behind another process")]
    )


def _iter_spans(view: View, name: str, notes: Sequence[Note], end_ns: int) -> Iterator[tuple[int, int, int]]:
    """Yield each version that a process held, with its start and end. A process that exits loses its table."""
    exits = (
        (note.at_ns, 0)
        for note in view.history.iter_notes("process")
        if note.fields["name"] in {name, name.partition("-")[0]}
        and note.fields["what"] in {"killed", "exited", "started"}
    )
    points = sorted([*((note.at_ns, note.fields["version"]) for note in notes), *exits, (end_ns, 0)])
    changes = [next(same) for _, same in groupby(points, key=lambda point: point[1])]
    for (since_ns, version), (until_ns, _) in pairwise(changes):
        if version:
            yield version, since_ns, until_ns
