"""What `callboard.testing` may know about a host. It is not part of the public API.

A test cluster asks `Host._internals`, and nothing else that is private, so a host's parts can be rearranged without
changing it.
"""

from callboard.core.hosts.host_events import HeldGrant
from callboard.host.cleaner import Cleaner
from callboard.host.monitoring.probes import Prober
from callboard.host.runtime.reminders.queue import ReminderQueue
from callboard.host.runtime.runtime import Runtime
from callboard.placement.driver import HostRunner
from callboard.placement.membership import Membership


class HostInternals:
    """Answers a test cluster's questions about a host that has started."""

    def __init__(self, membership: Membership, runtime: Runtime, prober: Prober, cleaner: Cleaner) -> None:
        self._membership = membership
        self._runtime = runtime
        self._prober = prober
        self._cleaner = cleaner

    @property
    def incarnation(self) -> int:
        """The number of the host's current membership."""
        return self._membership.protocol.incarnation

    @property
    def awaits_readmission(self) -> bool:
        """Whether the host is still drained for a fault that has ended."""
        drained_for, faults = self._membership.get_faults()
        return bool(drained_for) and not faults

    def count_activations(self) -> int:
        """Return the number of active actors."""
        return len(self._runtime.table)

    def serves(self, actor_type: str, slot: int, now_ms: int) -> bool:
        """Return whether a turn may start in the slot at `now_ms`, a time on the host's clock."""
        return isinstance(self._membership.protocol.admit(actor_type, slot, now_ms), HeldGrant)

    # -- for skipping idle time (`callboard.testing.idle_time`) --------------------------------------------

    @property
    def runner(self) -> HostRunner:
        """The driver of the placement protocol, from which skipped time must be hidden."""
        return self._membership.runner

    @property
    def reminder_queue(self) -> ReminderQueue:
        """The queue whose next reminder ends the skipped time."""
        return self._runtime.reminders.queue

    def list_periodic_parts(self) -> list[object]:
        """Return the objects whose timers keep firing in an idle host.

        They renew the lease, poll the store's ownership record, probe the host's health, and check whether the host
        has become the one that cleans up the store.
        """
        return [self.runner.timer, self.runner.store, self._prober, self._cleaner]
