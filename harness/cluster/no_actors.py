"""The runtime of hosts that are members and have no actors."""

from __future__ import annotations

from callboard.core.hosts.connection import ConnectionEffect
from callboard.core.hosts.host_events import Drained, StopAdmitting
from callboard.host.runtime.driver import HostRunner


class NoActors:
    """Drains at once."""

    runner: HostRunner

    def apply_effect(self, effect: ConnectionEffect) -> None:
        """Report that no turn runs in slots that move."""
        if isinstance(effect, StopAdmitting):
            for span in effect.spans:
                self.runner.handle(Drained(span.actor_type, tuple(range(span.first, span.first + span.count))))
