"""Holds the clock, the colours and the bands that all charts of a run share."""

import re
from collections.abc import Iterable

from attrs import define, field

from harness.checkers.history import History, RecordedFault
from harness.faults.nemesis import NEMESES
from harness.faults.report.charts import Band, Chart

HOST_COLOURS = 8
ABSOLUTE = re.compile(r"\b(\d+\.\d{3})\b(?=(, (no answer|\d+\.\d{3}))?\] ms| ms\b)")
"""Matches the timestamps in explanations, which are monotonic-clock milliseconds."""


@define(eq=False)
class View:
    """A history with times relative to the start of the run."""

    history: History
    first_ns: int = field(init=False)
    last_s: float = field(init=False)
    bands: list[Band] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.first_ns, last_ns = self.history.span_ns()
        self.last_s = max(self.to_seconds(last_ns), 0.001)
        self.bands = [*self._phases(), *(self.make_band(fault) for fault in self.history.faults)]

    def to_seconds(self, at_ns: int) -> float:
        """Convert a timestamp to seconds since the start of the run."""
        return (at_ns - self.first_ns) / 1e9

    def make_band(self, fault: RecordedFault) -> Band:
        """Return the background band for a fault."""
        title = f"{fault.kind} on {fault.target}"
        return Band(self.to_seconds(fault.begun_ns), self.to_seconds(fault.ended_ns), pick_colour(fault), title)

    def faults(self) -> list[RecordedFault]:
        """Return the faults sorted by start time."""
        return sorted(self.history.faults, key=lambda fault: fault.begun_ns)

    def phases(self) -> list[tuple[str, float, float]]:
        """Return each phase's name, start and end in seconds."""
        notes = list(self.history.iter_notes("phase"))
        begins = [self.to_seconds(note.at_ns) for note in notes]
        ends = [*begins[1:], self.last_s]
        return [(note.fields["phase"], begins[place], ends[place]) for place, note in enumerate(notes)]

    def _phases(self) -> Iterable[Band]:
        for name, first_s, last_s in self.phases():
            if name != "during":
                yield Band(first_s, last_s, "", f"phase {name}", "phase")

    def make_chart(self, height: float, label: str) -> Chart:
        """Create a chart that spans the whole run."""
        return Chart(0.0, self.last_s, height, label, self.bands)

    def hosts(self) -> list[str]:
        """Return the sorted names of hosts that were granted slots."""
        return sorted({note.fields["host"] for note in self.history.iter_notes("granted")})

    def host_colour(self, host: str) -> str:
        """Return a host's color, which is the same in all charts."""
        hosts = self.hosts()
        return f"var(--h{hosts.index(host) % HOST_COLOURS})" if host in hosts else "var(--other)"

    def make_times_relative(self, text: str) -> str:
        """Rewrite the timestamps in `text` relative to the start of the run."""

        def shifted(found: re.Match[str]) -> str:
            return f"{float(found[1]) - self.first_ns / 1e6:.3f}"

        return ABSOLUTE.sub(shifted, text)


def pick_colour(fault: RecordedFault) -> str:
    """Return the color for a fault's type of target."""
    if fault.kind in NEMESES and NEMESES[fault.kind].hits in {"links", "polls"}:
        return "var(--network)"
    return "var(--hosts)" if fault.target.startswith(("h", "a", "s")) else "var(--replicas)"


def render_legend(entries: Iterable[tuple[str, str]]) -> str:
    """Render a legend from (color, name) pairs."""
    items = "".join(f'<span><i style="background:{colour}"></i>{name}</span>' for colour, name in entries)
    return f'<div class="legend">{items}</div>'
