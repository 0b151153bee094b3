"""A runtime for hosts that join the cluster but run no actors."""

from callboard.core.hosts.connection import ConnectionEffect
from callboard.core.hosts.host_events import Drained, StopAdmitting
from callboard.placement.driver import HostRunner


class NoActors:
    """Completes every drain immediately."""

    runner: HostRunner

    def apply_effect(self, effect: ConnectionEffect) -> None:
        """Report slots as drained as soon as they stop admitting calls."""
        if isinstance(effect, StopAdmitting):
            for span in effect.spans:
                self.runner.handle(Drained(span.actor_type, tuple(range(span.first, span.first + span.count))))
