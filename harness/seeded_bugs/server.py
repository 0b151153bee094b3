"""Seeded bugs in the replica's I/O layer, such as watches and admin requests."""

import asyncio
from copy import copy
from typing import Any

import pytest
from attrs import evolve

from callboard.consensus.interface import Engine, OutcomeUnknown, ProposalError
from callboard.core.state.commands import UNPROTECTED, Request
from callboard.core.state.records import CommandResult, ReplicatedState
from callboard.core.state.slot_records import HostNamespace, slot_of
from callboard.protos.generated import admin_pb2
from callboard.server import group
from callboard.server.admin import changes
from callboard.server.admin.changes import AdminChanges
from callboard.server.admin.service import AdminService
from callboard.server.hosts import views
from callboard.server.hosts.stream import HostSender
from callboard.server.hosts.watches import Watch, Watches
from callboard.server.leader import epoch
from callboard.server.leader.epoch import LeaderEpoch
from callboard.server.proposer import Proposer
from callboard.server.quorum_checks import QuorumChecks
from callboard.server.replica import Replica
from callboard.server.settings import ServerSettings
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.transport import Code, Service, StatusError
from callboard.util.tick_timer import TickTimer
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("Convergence")
def only_newest_watch_is_updated(patched: pytest.MonkeyPatch) -> None:
    """A replica sends updates only to a namespace's newest watch."""
    opened, original = Watches.open, Watch.changes
    newest: dict[str, Watch] = {}

    def open_watch(self: Watches, name: str, namespace: HostNamespace) -> Watch:
        newest[name] = opened(self, name, namespace)
        return newest[name]

    def changes(self: Watch) -> list[bytes]:
        if newest[self._name] is self or not self.version:
            return original(self)
        self._next = self._watched.changed
        return []

    patched.setattr(Watches, "open", open_watch)
    patched.setattr(Watch, "changes", changes)


@bug("NoRetriesWithoutFaults")
def relays_wait_longer_for_each_leader(patched: pytest.MonkeyPatch) -> None:
    """The relay's reconnect backoff is not reset after a successful connection."""
    patched.setattr(HostSender, "used", property(lambda _: False, lambda _, __: None), raising=False)


@bug("GoneImpliesLeaseExpired")
def old_group_renews_leases(patched: pytest.MonkeyPatch) -> None:
    """A group of replicas renews leases although the cluster has moved into another one."""
    original = group.restore_awaited

    def awaited(state: ReplicatedState, settings: ServerSettings) -> str | None:
        return original(evolve(state, successor=None), settings)

    patched.setattr(epoch, "restore_awaited", awaited)
    patched.setattr(group, "restore_awaited", awaited)


@bug()
def new_leaders_reject_changes(patched: pytest.MonkeyPatch) -> None:
    """A new leader rejects host marks for 25 s."""
    original, asked_first = AdminChanges._change, dict[int, float]()

    async def change(self: AdminChanges, request: Any, command_of: Any) -> Any:
        leader_epoch = self._epochs.current
        if leader_epoch is not None and isinstance(request, admin_pb2.MarkHostRequest):
            now_s = asyncio.get_running_loop().time()
            if now_s < asked_first.setdefault(leader_epoch.number, now_s) + 25:
                raise StatusError(Code.UNAVAILABLE, "nothing was changed: too early")
        return await original(self, request, command_of)

    patched.setattr(AdminChanges, "_change", change)


@bug("DefiniteOrUnknown")
def unknown_change_reported_as_not_executed(patched: pytest.MonkeyPatch) -> None:
    """An admin change with an unknown outcome is reported as not executed."""
    patched.setattr(changes, "NotApplied", ProposalError)


@bug("LinearizableMembership", origin="etcd #20418: a paused leader serves stale reads")
def admin_reads_skip_quorum(patched: pytest.MonkeyPatch) -> None:
    """A replica serves linearizable admin reads from local state."""

    async def confirm(_service: AdminService, _linearizable: bool) -> None:
        return

    patched.setattr(AdminService, "_confirm", confirm)


@bug("LinearizableMembership", needs=Scope.PROCESSES)
def followers_list_no_members(patched: pytest.MonkeyPatch) -> None:
    """A follower answers a linearizable read of the members with an empty list."""
    original = views.list_members

    def list_members(name: str, namespace: HostNamespace, leases: Any, *rest: Any) -> Any:
        return () if leases is None else original(name, namespace, leases, *rest)

    patched.setattr(views, "list_members", list_members)


@bug("LinearizableMembership", needs=Scope.PROCESSES)
def minority_acknowledges_removals(patched: pytest.MonkeyPatch) -> None:
    """A leader that loses its quorum acknowledges the removals that it could not commit."""
    original = AdminChanges.remove_host

    async def remove_host(self: AdminChanges, request: admin_pb2.RemoveHostRequest) -> admin_pb2.ChangeReply:
        try:
            return await original(self, request)
        except StatusError as error:
            if error.code is not Code.UNAVAILABLE:
                raise
            return admin_pb2.ChangeReply(changed=True)

    patched.setattr(AdminChanges, "remove_host", remove_host)


@bug("OwnerAgreement")
def lookups_count_slots_wrongly(patched: pytest.MonkeyPatch) -> None:
    """An owner lookup hashes the actor id with the wrong number of slots."""
    patched.setattr(views, "slot_of", lambda kind, name, bits: slot_of(kind, name, bits - 1))


@bug("NoUnexpectedErrors")
def stopped_replica_leaks_task(patched: pytest.MonkeyPatch) -> None:
    """A stopped replica leaks a task."""
    original = Replica.stop

    async def stop(self: Replica) -> None:
        task = self._watching.pop(1)  # the leader watch, which runs until cancelled
        await original(self)
        self._watching.append(task)

    patched.setattr(Replica, "stop", stop)


@bug("NoUnexpectedErrors")
def only_the_first_leader_starts_an_epoch(patched: pytest.MonkeyPatch) -> None:
    """No replica can start its epoch after the first one."""
    original = LeaderEpoch.start

    async def start(engine: Engine, state_machine: ReplicatedStateMachine, *rest: Any, **named: Any) -> LeaderEpoch:
        if state_machine.state.epoch:
            raise RuntimeError("seeded: no other epoch may start")
        return await original(engine, state_machine, *rest, **named)

    patched.setattr(LeaderEpoch, "start", start)


@bug("ApplyOnce")
def retries_omit_request_id(patched: pytest.MonkeyPatch) -> None:
    """A command of unknown outcome is retried without its deduplication id."""
    original = Proposer._propose_with_retries

    async def attempts(self: Proposer, request: Request) -> tuple[CommandResult, int]:
        once = copy(self)
        once._limits = evolve(self._limits, attempts_max=1)
        try:
            return await original(once, request)
        except OutcomeUnknown:
            return await original(self, evolve(request, request_id=UNPROTECTED))

    patched.setattr(Proposer, "_propose_with_retries", attempts)


@bug("GoneImpliesLeaseExpired", "SingleActivation")
def an_earlier_entry_confirms_the_leader(patched: pytest.MonkeyPatch) -> None:
    """A quorum check reuses a log entry that was proposed before the check was requested."""
    original = QuorumChecks._confirm

    async def confirm(self: QuorumChecks) -> bool:
        confirmed = await original(self)
        late, self._waiting = self._waiting, []
        for reply in late:
            reply(confirmed)
        return confirmed

    patched.setattr(QuorumChecks, "_confirm", confirm)


@bug()
def services_accept_any_identity(patched: pytest.MonkeyPatch) -> None:
    """Services accept any certificate signed by the CA, whatever its identity."""
    patched.setattr(Service, "admit", lambda _service, _peer: None)


@bug()
def tick_timer_keeps_later_deadline(patched: pytest.MonkeyPatch) -> None:
    """A driver keeps its pending tick even if the protocol needs an earlier one."""
    set_timer = TickTimer.set
    patched.setattr(TickTimer, "set", lambda self, *times_ms: self._timer or set_timer(self, *times_ms))
