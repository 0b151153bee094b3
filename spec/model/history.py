"""Model of the host history, which keeps every event and derives the vanished hosts from them.

Each host has a machine of its own, so none replaces another.
"""

from dataclasses import dataclass, field

DAY_S = 24 * 3600
PLANNED = {"joined", "left", "removed"}


@dataclass
class History:
    """A chronological list of (seconds, host name, "joined" or departure cause) events."""

    events: list[tuple[int, str, str]] = field(default_factory=list)

    def departures(self, name: str, now_s: int) -> list[str]:
        """Return the causes of a host's departures in the past day, limited to the latest ten."""
        own = [(at_s, what) for at_s, who, what in self.events if who == name and what != "joined"]
        return [what for at_s, what in own[-10:] if now_s - at_s < DAY_S]

    def vanished(self, now_s: int) -> set[str]:
        """Return the hosts whose latest event is an unplanned departure in the past day."""
        last = {who: (at_s, what) for at_s, who, what in self.events}
        return {who for who, (at_s, what) in last.items() if what not in PLANNED and now_s - at_s < DAY_S}
