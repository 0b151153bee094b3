"""Draws faults and leaders of a run over time."""

from harness.faults.report.charts import Chart
from harness.faults.report.view import View, pick_colour, render_legend

ROW = 20
POLLED_S = 1.6
"""A longer gap between poll results means that the replica was unresponsive."""


def render_timeline(view: View) -> str:
    """Render a timeline row for each fault and replica."""
    faults, replicas = view.faults(), collect_states(view)
    chart = view.make_chart(24 + ROW * (len(faults) + len(replicas)) + 8, "faults and replicas over time")
    for name, first_s, last_s in view.phases():
        chart.draw_text(first_s + (last_s - first_s) / 2, 14, name, anchor="middle")
    y = 24.0
    for fault in faults:
        proof = f"effect: {fault.effect}" if fault.effect else "no proven effect"
        title = f"{fault.kind} on {fault.target}; {proof}"
        colour = pick_colour(fault)
        look = f'fill="{colour}" stroke="{colour}" rx="2"'
        look += "" if fault.effect else ' fill-opacity="0.25" stroke-dasharray="3 2"'
        first_s, last_s = view.to_seconds(fault.begun_ns), view.to_seconds(fault.ended_ns)
        chart.draw_styled_bar((first_s, last_s), y + 3, ROW - 7, look, title)
        mode = str(fault.parameters.get("mode", "")).replace("_", " ")
        chart.draw_bar_label((first_s, last_s), y + 14, f"{fault.target}: {mode}" if mode else fault.target)
        chart.draw_name(y + 14, fault.kind.replace("_", " ")[:22])
        y += ROW
    for replica, spans in replicas.items():
        _draw_replica(chart, replica, spans, y)
        y += ROW
    colours = [
        ("var(--network)", "network fault"),
        ("var(--replicas)", "replica or etcd fault"),
        ("var(--hosts)", "host, agent or service fault"),
        ("var(--ok)", "leading (number: epoch)"),
        ("var(--line)", "responding"),
    ]
    return chart.to_svg() + render_legend(colours)


def collect_states(view: View) -> dict[str, list[tuple[float, float, int]]]:
    """Return each replica's (start_s, end_s, state) spans. State is the epoch if leading, 0 if up, -1 if down."""
    found: dict[str, list[tuple[float, float, int]]] = {}
    for note in sorted(view.history.iter_notes("replica"), key=lambda note: str(note.fields["replica"])):
        spans, at_s = found.setdefault(note.fields["replica"], []), view.to_seconds(note.at_ns)
        epoch = note.fields["epoch"] if note.fields["alive"] and note.fields["leads"] else 0
        state = epoch if note.fields["alive"] else -1
        follows = bool(spans) and at_s - spans[-1][1] < POLLED_S
        if follows and (spans[-1][2] == state or spans[-1][2] <= 0 < state):
            spans[-1] = (spans[-1][0], at_s, spans[-1][2])
        if not follows or spans[-1][2] != state:  # a replica leads only between polls that have seen it lead
            is_seamless = follows and state <= 0 <= spans[-1][2]
            spans.append((spans[-1][1] if is_seamless else at_s, at_s, state))
    return found


def _draw_replica(chart: Chart, replica: str, spans: list[tuple[float, float, int]], y: float) -> None:
    chart.draw_name(y + 14, replica)
    for first_s, last_s, state in spans:
        if state > 0:
            chart.draw_bar((first_s, last_s), y + 4, ROW - 9, "var(--ok)", f"{replica} leading, epoch {state}")
            if chart.x(last_s) - chart.x(first_s) > 16:
                chart.draw_text(first_s, y + 13.5, str(state), style="on")
        elif state == 0:
            chart.draw_bar((first_s, last_s), y + 8, 3, "var(--line)", f"{replica} responding")
