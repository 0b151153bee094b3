"""Seeded bugs for the host conformance suite: mistakes that the author of another host could make."""

from collections.abc import Callable
from typing import Any

import pytest
from attrs import evolve

from callboard.core.hosts.connection import Connection, Redirected
from callboard.core.hosts.grants import HeldGrants
from callboard.core.hosts.host import HostProtocol, SentRenewals
from callboard.core.hosts.leases import compute_deadlines
from callboard.core.hosts.messages import HeldSpan, Tick, Welcome
from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.hosts.tables import TableDelta
from callboard.host import driver
from callboard.host.client.stream import ServerCallStream
from callboard.host.runtime.activations.activation import Activation
from callboard.host.runtime.calls.dispatcher import Dispatcher
from callboard.host.runtime.handoff import Handoff
from callboard.host.service import ActorService
from callboard.protos.generated.actors_pb2 import HostMessage
from harness.seeded_bugs.registry import Bug, Registrar

BUGS: list[Bug] = []
bug = Registrar(BUGS)
SINGLE = "SingleActivation"
SERVED = "EventuallyServed"


def _alter(patched: pytest.MonkeyPatch, owner: type, name: str, alter: Callable[[Any, Any], Any]) -> None:
    """Pass a method's first argument through `alter`, which also gets the instance."""
    original = getattr(owner, name)
    patched.setattr(owner, name, lambda self, first, *rest: original(self, alter(self, first), *rest))


@bug(SERVED)
def spans_lose_a_slot(patched: pytest.MonkeyPatch) -> None:
    """A host takes the last slot of a span for its exclusive end."""
    _alter(patched, HostProtocol, "_accept", lambda host, spans: [evolve(each, count=each.count - 1) for each in spans])


@bug()
def redirects_are_ignored(patched: pytest.MonkeyPatch) -> None:
    """A host stays at a replica that redirects it."""
    _alter(patched, Connection, "handle", lambda _, event: Tick() if isinstance(event, Redirected) else event)


@bug(SERVED)
def moved_status_is_ignored(patched: pytest.MonkeyPatch) -> None:
    """A host keeps dialing the replicas from which its cluster has moved."""
    patched.setattr(ReplicaAddresses, "follow", lambda self, moved: False)


@bug("CallsStayInCluster")
def foreign_replica_counts_twice(patched: pytest.MonkeyPatch) -> None:
    """A host counts the replies that name another cluster, instead of their addresses."""
    original = ReplicaAddresses.record_cluster

    def record_cluster(self: ReplicaAddresses, address: str, cluster_id: str) -> bool:
        if address in self._foreign:
            self._foreign[f"{address} again"] = cluster_id
        return original(self, address, cluster_id)

    patched.setattr(ReplicaAddresses, "record_cluster", record_cluster)


@bug("DefiniteOrUnknown")
def calls_run_after_last_call(patched: pytest.MonkeyPatch) -> None:
    """A host announces `last_call` on a stream of its previous cluster, but keeps serving it."""
    check_stream = ActorService._check_stream

    def ignore_mismatch(self: ActorService, cluster_id: str) -> None:
        check_stream(self, cluster_id)

    def retire(self: ServerCallStream) -> None:
        stamp, last_call = self._stamp, self._newest
        patched.setattr(self, "_stamp", lambda each: stamp(HostMessage(replies=each.replies, last_call=last_call)))

    patched.setattr(ServerCallStream, "retire", retire)
    patched.setattr(ActorService, "_check_stream", ignore_mismatch)


@bug(SINGLE)
def reconnects_report_nothing(patched: pytest.MonkeyPatch) -> None:
    """A host's first report on a new stream omits the grants that it reported earlier."""
    patched.setattr(HeldGrants, "list_held", lambda self: ((), ()))


@bug(SINGLE)
def stale_epochs_are_accepted(patched: pytest.MonkeyPatch) -> None:
    """A host obeys a deposed leader."""
    _alter(patched, HostProtocol, "_accept_epoch", lambda host, epoch: max(host.epoch, epoch))


@bug(SINGLE)
def replies_to_others_count(patched: pytest.MonkeyPatch) -> None:
    """A host accepts replies to another incarnation."""
    _alter(patched, HostProtocol, "_on_reply", lambda host, reply: evolve(reply, incarnation=host.incarnation))


@bug("TableMonotonic")
def snapshots_reset_the_view(patched: pytest.MonkeyPatch) -> None:
    """A host installs any snapshot, without comparing versions."""

    def reset(host: HostProtocol, delta: TableDelta) -> TableDelta:
        host.view = None if delta.is_snapshot else host.view
        return delta

    _alter(patched, HostProtocol, "_on_table", reset)


@bug("Convergence")
def tables_are_not_requested(patched: pytest.MonkeyPatch) -> None:
    """A host that rejects a delta does not ask for a snapshot."""
    patched.setattr(HostProtocol, "_ask_for_table", lambda self, now_ms: None)


@bug("FenceMonotonic")
def tokens_are_floats(patched: pytest.MonkeyPatch) -> None:
    """A host keeps 53 bits of each fencing token."""
    _alter(patched, HostProtocol, "_accept", lambda _, spans: [evolve(s, fence=int(float(s.fence))) for s in spans])


@bug()
def renewals_are_not_limited(patched: pytest.MonkeyPatch) -> None:
    """A host sends a renewal for every change."""
    patched.setattr(HostProtocol, "_renew_soon", lambda self, now_ms: setattr(self, "_renew_due_ms", now_ms))


@bug(SINGLE)
def welcome_starts_a_lease(patched: pytest.MonkeyPatch) -> None:
    """A host takes a welcome for a renewal reply."""
    original = HostProtocol._on_welcome

    def on_welcome(self: HostProtocol, welcome: Welcome, now_ms: int) -> None:
        original(self, welcome, now_ms)
        self._deadlines = compute_deadlines(self.policy, self.settings, now_ms)

    patched.setattr(HostProtocol, "_on_welcome", on_welcome)


@bug("DrainIsGiven")
def any_settings_are_adopted(patched: pytest.MonkeyPatch) -> None:
    """A host adopts the settings of a welcome with a shorter lease."""
    patched.setattr(HostProtocol, "_adopt_lease", lambda self, welcome: setattr(self, "settings", welcome.settings))


@bug(SINGLE)
def grants_of_any_since(patched: pytest.MonkeyPatch) -> None:
    """A host accepts a delayed grant for a slot that has moved away and back."""

    def update(host: Any, spans: list[HeldSpan]) -> list[HeldSpan]:
        return [evolve(each, since=host.view.tables[each.actor_type].since[each.first]) for each in spans]

    _alter(patched, HostProtocol, "_accept", update)


@bug("TurnsInsideGrants")
def live_grants_are_replaced(patched: pytest.MonkeyPatch) -> None:
    """A host accepts a new grant while turns run under the previous one."""
    patched.setattr(
        HeldGrants, "may_accept", lambda self, kind, slot, new: new > self.fences.get(kind, {}).get(slot, 0)
    )


@bug(SERVED)
def unknown_base_is_ignored(patched: pytest.MonkeyPatch) -> None:
    """A host keeps sending changes to a report that the leader lacks."""
    patched.setattr(SentRenewals, "start_over", lambda self, number: False)


@bug()
def reports_are_not_split(patched: pytest.MonkeyPatch) -> None:
    """A host sends a report of any size as one message."""
    patched.setattr(driver, "split_renewal", lambda renewal: [renewal])


@bug(SINGLE)
def only_owners_are_compared(patched: pytest.MonkeyPatch) -> None:
    """A host keeps its grant for a slot that has moved away and back."""

    def select(host: Any, lost: list[tuple[str, int]]) -> list[tuple[str, int]]:
        return [(kind, slot) for kind, slot in lost if host.view.tables[kind].owners[slot] != host.incarnation]

    _alter(patched, HostProtocol, "_stop_admitting", select)


@bug(SERVED)
def drains_have_no_limit(patched: pytest.MonkeyPatch) -> None:
    """A host holds a moved slot for as long as any of its turns runs."""
    patched.setattr(HostProtocol, "_end_drains", lambda self, now_ms: setattr(self, "_heard_clock_ms", now_ms))
    patched.setattr(HostProtocol, "_retains", lambda self: False)


@bug(SERVED)
def cancel_requests_are_ignored(patched: pytest.MonkeyPatch) -> None:
    """A host does not cancel the retained turn that a reply names."""
    patched.setattr(Handoff, "cancel_turn", lambda self, actor_type, actor_id: None)


@bug()
def only_replies_acknowledge(patched: pytest.MonkeyPatch) -> None:
    """A host acknowledges messages only with replies, so four slow calls block their stream."""
    patched.setattr(ServerCallStream, "_owes_acknowledgement", lambda self: False)


@bug()
def abandoned_turns_keep_running(patched: pytest.MonkeyPatch) -> None:
    """A host does not cancel a turn whose caller has given up."""
    patched.setattr(Dispatcher, "abandon", lambda self, pending: setattr(pending, "caller", None))


@bug()
def call_cycles_deadlock(patched: pytest.MonkeyPatch) -> None:
    """A call queues behind the turn that waits for it."""
    patched.setattr(Activation, "reenters", lambda self, chain: False)


@bug(SERVED)
def leaves_is_ignored(patched: pytest.MonkeyPatch) -> None:
    """A leaving host keeps the slots that no other host takes."""
    _alter(patched, HostProtocol, "_on_reply", lambda host, reply: evolve(reply, leaves=False))


@bug(SERVED)
def replaced_hosts_rejoin(patched: pytest.MonkeyPatch) -> None:
    """A host takes its name back from the process that replaced it."""
    _alter(patched, HostProtocol, "_leave", lambda host, stopped: evolve(stopped, replaced=False))
