"""Charts the owners of a service's shards over time."""

from collections.abc import Iterator, Sequence

from harness.checkers.processes import MS
from harness.checkers.shards import Ack, Overlap, find_overlaps, group_tenures, list_acks
from harness.faults.report.charts import Chart
from harness.faults.report.view import HOST_COLOURS, View, render_legend

ROW = 7.0
SHARDS_MAX = 12
GAP_NS = 700_000_000
"""A longer time between two acknowledged probes is drawn as a gap."""
CLOSE_UP_MARGIN_S = 2.0
CLOSE_UP_ROW = 22.0


def render_shards(view: View) -> str:
    """Chart who served each shard, with a row for each service. Shards that had two owners come first."""
    acks = list_acks(view.history)
    tenures, overlaps = group_tenures(acks), find_overlaps(acks)
    services = sorted({each.service for each in acks})
    most_probed = sorted(tenures, key=lambda shard: (sum(map(len, tenures[shard])) < 5, shard))
    shards = sorted(list(dict.fromkeys([*(each.newer.shard for each in overlaps), *most_probed]))[:SHARDS_MAX])
    if not shards:
        return ""
    lane = ROW * len(services) + 9
    chart = view.make_chart(lane * len(shards) + 4, "who served each shard")
    for place, shard in enumerate(shards):
        y = 6 + place * lane
        chart.draw_name(y + lane / 2, f"shard {shard}")
        chart.draw_level(y + lane - 4.5, "")
        for tenure in tenures[shard]:
            row = services.index(tenure[0].service)
            _draw_tenure(view, chart, tenure, (y + row * ROW, ROW - 1), _pick_colour(row))
        for overlap in (each for each in overlaps if each.newer.shard == shard):
            _draw_overlap(view, chart, overlap, (y - 2, lane - 6))
    legend = [(_pick_colour(row), service) for row, service in enumerate(services)]
    return chart.to_svg() + render_legend([*legend, *([("var(--bad)", "two owners (frame)")] if overlaps else [])])


def render_first_overlap(view: View) -> str:
    """Chart the two owners of the first overlap in detail."""
    acks = list_acks(view.history)
    if not (overlaps := find_overlaps(acks)):
        return ""
    overlap, services = overlaps[0], sorted({each.service for each in acks})
    first_s, last_s = _find_span(view, overlap)
    label = f"Shard {overlap.newer.shard} in detail"
    chart = Chart(
        max(0, first_s - 2 * CLOSE_UP_MARGIN_S), last_s + CLOSE_UP_MARGIN_S, 2 * CLOSE_UP_ROW + 12, label, view.bands
    )
    for row, owner in enumerate((overlap.stale[0], overlap.newer)):
        y, colour = 8 + row * CLOSE_UP_ROW, _pick_colour(services.index(owner.service))
        chart.draw_name(y + 12, f"{('former', 'new')[row]} owner {owner.process}")
        for each in acks:
            span = view.to_seconds(each.sent_ns), view.to_seconds(each.received_ns)
            is_shown = span[1] > chart.first_s and span[0] < chart.last_s
            if is_shown and (each.shard, each.process, each.fence) == (owner.shard, owner.process, owner.fence):
                look = f'fill="{colour}" fill-opacity="{0.45 if each.held_ms else 1}"'
                chart.draw_styled_bar(span, y, CLOSE_UP_ROW - 6, look, f"acknowledged with fence {each.fence}")
    _draw_overlap(view, chart, overlap, (3, 2 * CLOSE_UP_ROW + 4))
    return f"<h3>{label} (bars: acknowledged probes, from request to reply; frame: two owners)</h3>{chart.to_svg()}"


def _pick_colour(row: int) -> str:
    return f"var(--h{row % HOST_COLOURS})"


def _draw_tenure(view: View, chart: Chart, tenure: Sequence[Ack], place: tuple[float, float], colour: str) -> None:
    title = f"shard {tenure[0].shard}: served by {tenure[0].process} with fence {tenure[0].fence}"
    for first_ns, last_ns in _iter_spans(tenure):
        chart.draw_bar((view.to_seconds(first_ns), view.to_seconds(last_ns)), *place, colour, title)


def _iter_spans(tenure: Sequence[Ack]) -> Iterator[tuple[int, int]]:
    """Yield the periods in which the process acknowledged probes, or worked on slow ones that it acknowledged."""
    (first_ns, last_ns), *later = sorted((each.received_ns - each.held_ms * MS, each.received_ns) for each in tenure)
    for begun_ns, ended_ns in later:
        if begun_ns - last_ns > GAP_NS:
            yield first_ns, last_ns
            first_ns = begun_ns
        last_ns = max(last_ns, ended_ns)
    yield first_ns, last_ns


def _find_span(view: View, overlap: Overlap) -> tuple[float, float]:
    first_s = view.to_seconds(overlap.newer.received_ns)
    return first_s, first_s + overlap.duration_ms / 1000


def _draw_overlap(view: View, chart: Chart, overlap: Overlap, place: tuple[float, float]) -> None:
    title = f"two owners for {overlap.duration_ms} ms: {overlap.stale[0].process} and {overlap.newer.process}"
    look = 'fill="var(--bad)" fill-opacity="0.12" stroke="var(--bad)" stroke-width="1.5"'
    chart.draw_styled_bar(_find_span(view, overlap), *place, look, title)
