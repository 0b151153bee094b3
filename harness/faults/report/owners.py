"""Charts of actor ownership over time, and close-ups of checker findings."""

import re
from collections.abc import Iterable, Sequence
from typing import Any

from attrs import frozen

from callboard.core.state.slot_records import slot_of
from harness.checkers.activations import Turn, group_turns
from harness.checkers.history import Operation
from harness.faults.report.charts import Chart
from harness.faults.report.view import ABSOLUTE, View, render_legend
from harness.faults.schedules import SLOT_BITS

LANE = 30.0
LANES_MAX = 14
EXCERPT_ROW = 18.0
EXCERPT_ROWS_MAX = 24
ACTOR = re.compile(r"\b(?:Journal|list)/(k\d+)\b")


@frozen
class HeldGrant:
    """A slot grant, as recorded by the host that held it."""

    host: str
    incarnation: int
    fence: int
    first_s: float
    last_s: float
    ended: str


def list_grants(view: View, actor: str) -> list[HeldGrant]:
    """Return the grants for an actor's slot. Each lasts until the host records its end or exits."""
    kind, actor_id = actor.split("/")
    slot = slot_of(kind, actor_id, SLOT_BITS)
    found: list[HeldGrant] = []
    held: dict[tuple[str, int], tuple[int, float]] = {}

    def end(place: tuple[str, int], at_s: float, reason: str) -> None:
        if place in held:
            found.append(HeldGrant(*place, *held.pop(place), at_s, reason))

    for note in sorted(view.history.notes, key=lambda one: one.at_ns):
        at_s, fields = view.to_seconds(note.at_ns), note.fields
        if note.kind in {"granted", "ended"} and 0 <= slot - fields["first"] < fields["count"]:
            place = (fields["host"], fields["incarnation"])
            end(place, at_s, fields.get("reason", "granted again"))
            if note.kind == "granted":
                held[place] = (fields["fence"], at_s)
        elif note.kind == "process" and fields["what"] in {"killed", "exited", "started"}:
            for place in [one for one in held if fields["name"] in {one[0], one[0].partition("-")[0]}]:  # h1-PID
                end(place, at_s, f"process {fields['what']}")
    for place in tuple(held):
        end(place, view.last_s, "")
    return found


def render_lanes(view: View, first: Sequence[str] = ()) -> str:
    """Chart ownership for the actors in `first`, followed by those that moved most."""
    by_actor = group_turns(view.history)

    def places(actor: str) -> int:
        return len({(turn.host, turn.incarnation) for turn in by_actor[actor]})

    most = sorted(by_actor, key=lambda actor: (-places(actor), -len(by_actor[actor]), actor))
    chosen = [*(actor for actor in first if actor in by_actor), *(actor for actor in most if actor not in first)]
    chosen = chosen[:LANES_MAX]
    if not chosen:
        return ""
    chart = view.make_chart(LANE * len(chosen) + 6, "who owned and who served actors")
    for row, actor in enumerate(chosen):
        _draw_lane(view, chart, actor, by_actor[actor], 4 + row * LANE)
    return chart.to_svg() + render_legend((view.host_colour(host), host) for host in view.hosts())


def _draw_lane(view: View, chart: Chart, actor: str, turns: Sequence[Turn], y: float) -> None:
    chart.draw_name(y + 15, actor)
    for grant in list_grants(view, actor):
        title = f"{actor}: granted to {grant.host}/{grant.incarnation}, fence {grant.fence}"
        title += f"; ended: {grant.ended}" if grant.ended else ""
        look = f'fill="{view.host_colour(grant.host)}" fill-opacity="0.45" rx="2"'
        chart.draw_styled_bar((grant.first_s, grant.last_s), y, 11, look, title)
        if chart.x(grant.last_s) - chart.x(grant.first_s) > 20:
            chart.draw_text(grant.first_s, y + 9.5, str(grant.fence), style="name")
    served: dict[str, list[Turn]] = {}
    for turn in turns:
        served.setdefault(turn.host, []).append(turn)
    for host, ones in served.items():
        path = "".join(f"M{chart.x(view.to_seconds(turn.begun_ns)):.1f} {y + 14:.0f}v9" for turn in ones)
        chart.add(
            f'<path d="{path}" stroke="{view.host_colour(host)}" stroke-width="1"><title>turns in {host}</title></path>'
        )


# -- excerpts --------------------------------------------------------------------------------------------


def find_named_actors(explanations: Iterable[str]) -> list[str]:
    """Return the actors mentioned in checker explanations."""
    return list(dict.fromkeys(f"Journal/{found}" for line in explanations for found in ACTOR.findall(line)))


def _find_nearest(operations: list[Operation], times_ns: list[float]) -> list[Operation]:
    """Return the operations that started or ended closest to any of these times, in call order."""

    def distance_ns(one: Operation) -> float:
        return min(abs(end - at) for end in (one.called_ns, one.returned_ns or one.called_ns) for at in times_ns)

    return sorted(sorted(operations, key=distance_ns)[:EXCERPT_ROWS_MAX], key=lambda one: one.called_ns)


def render_excerpt(view: View, result: dict[str, Any]) -> str:
    """Chart the turns and operations around a checker's finding."""
    lines = result["explanation"]
    actors = find_named_actors(lines)
    times = [float(found[1]) for line in lines for found in ABSOLUTE.finditer(line)]
    if not actors or not times:
        return ""
    first_ns, last_ns = (view.first_ns + at_ms * 1e6 for at_ms in (min(times), max(times)))
    margin_ns = max(20e6, (last_ns - first_ns) * 0.15)
    first_ns, last_ns = first_ns - margin_ns, last_ns + margin_ns
    actor = actors[0]
    turns = [
        turn
        for turn in group_turns(view.history).get(actor, ())
        if turn.ended_ns >= first_ns and turn.begun_ns <= last_ns
    ]
    operations = [
        one
        for one in view.history.operations
        if actor in find_named_actors([one.key])
        and one.called_ns <= last_ns
        and (one.returned_ns or last_ns) >= first_ns
    ]
    operations = _find_nearest(operations, [view.first_ns + at_ms * 1e6 for at_ms in times])
    asked = (note.fields for note in view.history.iter_notes("passed") if result["checker"] == "lease_check")
    accesses = [each for each in asked if each["actor"] == actor and first_ns <= each["asked_ns"] <= last_ns]
    accessors = sorted({(each["host"], each["incarnation"]) for each in accesses})
    rows = len({(turn.host, turn.incarnation) for turn in turns}) + len(operations)
    chart = Chart(
        view.to_seconds(int(first_ns)),
        view.to_seconds(int(last_ns)),
        EXCERPT_ROW * (rows + len(accessors)) + 8,
        f"{actor}, close-up",
        view.bands,
    )
    _close_up(view, chart, turns, operations)
    for row, (host, incarnation) in enumerate(accessors, rows):
        y = 4 + row * EXCERPT_ROW
        chart.draw_name(y + 12, f"store {host}/{incarnation}")
        last = [each for each in accesses if (each["host"], each["incarnation"]) == (host, incarnation)][-1]
        at_s, words = view.to_seconds(last["asked_ns"]), f"last access, fencing token {last['fence']}"
        chart.draw_bar((at_s, at_s), y + 2, EXCERPT_ROW - 6, view.host_colour(host), words)
        chart.draw_bar_label((at_s, at_s), y + 12, words)
    for at_ms in times:
        chart.draw_bar((at_ms / 1000, at_ms / 1000), 0, chart.height, "var(--fail)", f"{at_ms:.3f} ms, named above")
    return f"<h3>{actor} in detail (lines: times named above; numbers: fencing tokens)</h3>" + chart.to_svg()


def _close_up(view: View, chart: Chart, turns: Sequence[Turn], operations: Sequence[Operation]) -> None:
    hosts = sorted({(turn.host, turn.incarnation) for turn in turns})
    y = 4.0
    for host, incarnation in hosts:
        chart.draw_name(y + 12, f"turns {host}/{incarnation}")
        for turn in turns:
            if (turn.host, turn.incarnation) == (host, incarnation):
                begun_s, ended_s = view.to_seconds(turn.begun_ns), view.to_seconds(turn.ended_ns)
                title = f"turn in {host}/{incarnation}, fence {turn.fence}, {begun_s:.4f} to {ended_s:.4f} s"
                chart.draw_bar((begun_s, ended_s), y + 2, EXCERPT_ROW - 6, view.host_colour(host), title)
                if len(turns) <= 40:
                    chart.draw_text(ended_s, y + 12, str(turn.fence))
        y += EXCERPT_ROW
    for one in operations:
        begun_s = view.to_seconds(one.called_ns)
        ended_s = view.to_seconds(one.returned_ns) if one.returned_ns is not None else chart.last_s
        words = f"{one.function}({'' if one.argument is None else one.argument}) {one.outcome.value}"
        chart.draw_name(y + 12, f"process {one.process}")
        title = f"{words}, {begun_s:.4f} s to {'no answer' if one.returned_ns is None else f'{ended_s:.4f} s'}"
        look = f'fill="var(--{one.outcome.value})" fill-opacity="0.55" rx="2"'
        chart.draw_styled_bar((begun_s, ended_s), y + 3, EXCERPT_ROW - 8, look, title)
        chart.draw_bar_label((begun_s, ended_s), y + 12, words)
        y += EXCERPT_ROW
