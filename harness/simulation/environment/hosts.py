"""Runs a real host as a simulated process, recording its grants and checking their use."""

import asyncio
from random import Random
from typing import Any, Protocol, cast

from callboard.core.hosts.connection import ConnectionEffect
from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.host_events import Ended, EndReason, Granted, HeldGrant, NotAdmitted, TableInstalled
from callboard.core.hosts.messages import HeldSpan, SlotRun
from callboard.core.state.table_view import HostEntry, TableView
from callboard.core.state.versions import Policy
from callboard.host import Host
from callboard.host.runtime.activations.grants import Placement
from callboard.testing.simulated_cluster import NodeProcess
from harness.checkers.history import Recorder
from harness.simulation.environment.perturbations import Perturbations
from harness.simulation.goals import Goal

CLOCK_STEP_S = 0.002
"""Rounding tolerance for a time computed from two millisecond clock readings."""


class Observer(Protocol):
    """What a host and its store client need from the `World`, which sees all processes."""

    recorder: Recorder
    perturbations: Perturbations
    store_lost: bool
    lives: list[HostProcess]
    grants: dict[tuple[str, int], tuple[int, HostProcess]]
    confirmed_s: float

    def now_ns(self) -> int:
        """Return the loop's time."""

    def record_goal(self, situation: Goal) -> None:
        """Count a coverage goal that the run has met."""

    def report_violation(self, name: str, text: str) -> None:
        """Report a property violation."""

    def check_table(self, reader: str, before: int, view: TableView) -> None:
        """Check a table that replaces version `before`."""


class SimulatedHost(Host):
    """A host that checks its grants against those of the other hosts, and its use of them against its lease."""

    process: HostProcess

    def __init__(self, process: HostProcess, **options: Any) -> None:
        super().__init__(**options)
        self.process = process
        self._runtime.grants._placement = cast("Placement", self)  # noqa: SLF001 - the checks use only `protocol`
        self._held: dict[tuple[str, int], int] = {}
        """Fencing tokens of the slots that the host may serve, by actor type and slot."""
        self._installed = (0, 0)
        """Incarnation and version of the newest table."""

    # -- protocol effects --

    def _apply_effect(self, effect: ConnectionEffect) -> None:
        """Record and apply a protocol effect."""
        if isinstance(effect, Granted):
            self._on_granted(effect)
        super()._apply_effect(effect)
        if isinstance(effect, TableInstalled):
            self._record_table()
        elif isinstance(effect, Ended):
            self._on_grant_ended(effect)

    def _record_table(self) -> None:
        if self._membership.view is not None:
            incarnation, version = self.process.incarnation, self._membership.view.version
            before = self._installed[1] if self._installed[0] == incarnation else 0
            if self._installed[0] not in {0, incarnation}:
                self.process.world.record_goal(Goal.REJOINED)
            if before and version > before + 1:
                self.process.world.record_goal(Goal.TABLE_GAP)
            self.process.world.check_table(self.name, before, self._membership.view)
            self._installed = incarnation, version

    def _on_granted(self, effect: Granted) -> None:
        for span in effect.spans:
            self._held.update(dict.fromkeys(_list_slots(span), span.fence))
            slots = {"actor_type": span.actor_type, "first": span.first, "count": span.count}
            self.process.note("granted", **slots, since=span.since, fence=span.fence)
            if self._policy is Policy.EXCLUSIVE and not effect.again:
                for place in _list_slots(span):
                    self._check_grant(place, span.fence)

    def _check_grant(self, place: tuple[str, int], fence: int) -> None:
        """Check `SingleActivation` and `FenceMonotonic`: no other host holds this slot, and its tokens rise."""
        world = self.process.world
        last_fence, last_owner = world.grants.get(place, (0, None))
        if fence <= last_fence:
            self._report_violation("FenceMonotonic", f"gets {place} under fence {fence} after {last_fence}")
        for other in self._list_others():
            if other.holds(*place):
                self._report_violation("SingleActivation", f"and {other.name} both may serve {place}")
            elif other is last_owner and not other.leaving and other.lease_is_over():
                world.record_goal(Goal.GRANTED_WHILE_RETAINED)
        world.grants[place] = fence, self.process

    def _list_others(self) -> list[HostProcess]:
        return [other for other in self.process.world.lives if other.alive and other is not self.process]

    def _on_grant_ended(self, effect: Ended) -> None:
        if effect.reason is EndReason.LEASE:
            self.process.world.record_goal(Goal.LEASE_OVER if self._policy is Policy.EXCLUSIVE else Goal.ISOLATED)
            # No owner waits for their cleanup. A later lease of the same incarnation does not cover them again.
            self.process.running_keys.clear()
        for span in effect.spans:
            for place in _list_slots(span):
                self._held.pop(place, None)
            slots = {"actor_type": span.actor_type, "first": span.first, "count": span.count}
            self.process.note("ended", **slots, reason=effect.reason.value)

    # -- the runtime's view of the protocol --

    @property
    def protocol(self) -> SimulatedHost:
        """This object, which stands in for the protocol to check its decisions."""
        return self

    def admit(self, actor_type: str, slot: int, now_ms: int, actor_id: str | None = None) -> HeldGrant | NotAdmitted:
        """See `HostProtocol`."""
        protocol = self._membership.runner.protocol
        admitted = protocol.admit(actor_type, slot, now_ms, actor_id)
        if admitted is NotAdmitted.NOT_GRANTED:
            self.process.world.record_goal(Goal.EARLY_CALL)
        elif admitted is NotAdmitted.NOT_OWNER:
            self.process.world.record_goal(Goal.LATE_CALL)
        elif isinstance(admitted, HeldGrant):
            assert protocol.view is not None
            table = protocol.view.tables[actor_type]
            if (table.owners[slot], table.since[slot]) != (protocol.incarnation, admitted.since):
                self._report_violation(
                    "TurnsInsideGrants", f"admits a turn of {actor_type}/{slot}, which its table assigns elsewhere"
                )
            times = protocol.settings
            self._check_lease(protocol, now_ms + times.drain_ms + times.margin_ms, "DrainIsGiven")
            for other in self._list_others():
                if actor_id in other.retained(actor_type, slot):
                    text = f"admits {actor_type}/{actor_id} while {other.name} retains it"
                    self._report_violation("SingleActivation", text)
        return admitted

    def passes_lease_check(self, grant: HeldGrant, now_ms: int) -> bool:
        """See `HostProtocol`."""
        protocol = self._membership.runner.protocol
        if not protocol.passes_lease_check(grant, now_ms):
            self.process.world.record_goal(Goal.LEASE_CHECK_FAILED)
            return False
        if self._held.get((grant.actor_type, grant.slot)) != grant.fence and not protocol.retains(grant):
            self._report_violation("TurnsInsideGrants", f"allows an effect under a grant that has ended: {grant}")
        self._check_lease(protocol, now_ms, "TurnsInsideGrants")
        return True

    def admits_within(self, grant: HeldGrant, now_ms: int) -> bool:
        """See `HostProtocol`."""
        return self._membership.runner.protocol.admits_within(grant, now_ms)

    def retained_by(self, actor_type: str, slot: int, actor_id: str) -> HostEntry | None:
        """See `HostProtocol`."""
        return self._membership.runner.protocol.retained_by(actor_type, slot, actor_id)

    def lease_remaining_ms(self, now_ms: int) -> int | None:
        """See `HostProtocol`."""
        return self._membership.runner.protocol.lease_remaining_ms(now_ms)

    def _check_lease(self, protocol: HostProtocol, until_ms: int, name: str) -> None:
        """Check that an acknowledged renewal covers the host until `until_ms` on its own clock."""
        times, base_ms = protocol.settings, protocol._base_ms  # noqa: SLF001 - not public
        limit_ms = times.lease_ms if self._policy is Policy.EXCLUSIVE else times.max_isolation_ms
        if limit_ms and (base_ms is None or until_ms >= base_ms + limit_ms):
            text = f"acts up to {until_ms} ms, {limit_ms} ms or more after the last acknowledged renewal"
            self._report_violation(name if self._policy is Policy.EXCLUSIVE else "DuplicateWindow", text)
        elif base_ms is not None and self._policy is Policy.EXCLUSIVE:
            # Unless a quorum confirmed the leader after the request, the next leader might not wait for the lease.
            age_s = (self.process.now_ms() - base_ms) / 1000 / self.process.clock_rate
            early_s = self.process.world.now_ns() / 1e9 - age_s - self.process.world.confirmed_s
            if early_s > CLOCK_STEP_S:
                text = f"has a lease that begins {early_s * 1000:.0f} ms after the last quorum check"
                self._report_violation("GoneImpliesLeaseExpired", text)

    def _report_violation(self, name: str, text: str) -> None:
        self.process.world.report_violation(name, f"{self.name} {text}")


def _list_slots(span: HeldSpan | SlotRun) -> list[tuple[str, int]]:
    return [(span.actor_type, slot) for slot in range(span.first, span.first + span.count)]


class HostProcess(NodeProcess):
    """A host process, from start to exit."""

    host: SimulatedHost
    world: Observer
    random: Random
    background: set[asyncio.Task[None]]
    """Tasks that actors left behind."""
    running_keys: dict[str, int]
    """For each owned key whose function runs and has not outlived its lease, the incarnation that started it."""
    waits_for_signals = False
    """Whether the host has joined and handles SIGTERM. Until then, the signal kills it."""
    leaving = False
    """Whether a graceful shutdown has started."""

    @property
    def recorder(self) -> Recorder:
        """The recorder of the run."""
        return self.world.recorder

    @property
    def protocol(self) -> HostProtocol | None:
        """The state machine that decides what the host may do; None before the host begins to join."""
        host = getattr(self, "host", None)
        return None if host is None or not host._membership.has_started else host._membership.runner.protocol  # noqa: SLF001

    @property
    def incarnation(self) -> int:
        """The current incarnation, or 0 if the host is not a member."""
        return 0 if self.protocol is None else self.protocol.incarnation

    @property
    def token(self) -> str:
        """The current incarnation's process token; empty until the host starts joining."""
        return "" if self.protocol is None else self.protocol.record.process

    def now_ms(self) -> int:
        """Read this process's clock, from any process."""
        return self.call(self._loop.now_ms)

    def note(self, kind: str, **fields: Any) -> None:
        """Record a note tagged with this host's identity."""
        self.recorder.note(
            kind, namespace=self.host.namespace, host=self.host.name, incarnation=self.incarnation, **fields
        )

    def grant_holds(self, grant: HeldGrant) -> bool:
        """Return whether the grant currently passes the lease check."""
        return self.protocol is not None and self.protocol.passes_lease_check(grant, self.now_ms())

    def holds(self, actor_type: str, slot: int) -> bool:
        """Return whether turns of this slot may have effects now."""
        if self.protocol is None:
            return False
        grant = self.protocol._held_grants.live.get(actor_type, {}).get(slot)  # noqa: SLF001 - not public
        return grant is not None and self.grant_holds(grant)

    def retained(self, actor_type: str, slot: int) -> frozenset[str]:
        """Return the actors in a released slot whose turns may still have effects on this host."""
        if self.protocol is None or self.lease_is_over():
            return frozenset()
        found = self.protocol._held_grants.retained.items()  # noqa: SLF001 - not public
        ids = (ids for grant, ids in found if (grant.actor_type, grant.slot) == (actor_type, slot))
        return frozenset().union(*ids)

    def may_serve(self) -> bool:
        """Return whether turns of any slot may have effects now."""
        return self.protocol is not None and self.protocol._held_grants.any_live() and not self.lease_is_over()  # noqa: SLF001

    def lease_is_over(self) -> bool:
        """Return whether the host is a member whose lease has run out."""
        return self.lease_remaining_ms() == 0

    def lease_remaining_ms(self) -> int | None:
        """Return the remaining lease on the host's clock, or None if it is not a member."""
        return None if self.protocol is None else self.protocol.lease_remaining_ms(self.now_ms())
