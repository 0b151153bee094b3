"""The leader of one namespace admits hosts, answers their renewals and grants them slots, during one leader epoch.

A new leader knows only the replicated namespace, and counts every wait from the start of its epoch. It follows rules L1
to L5 of ExclusiveHandoff and "The rule, as checked" of Leases (tla):

* A host sends a hello (`_on_hello`). The leader makes it a member by a batch in the log, and then welcomes it.
* The leader collects the renewals of all members for a tick. Then one leadership check, an entry in the log, confirms
  that it still leads, and it answers them. If the check fails, they wait for the next one.
* Only after such a check does the leader refuse a host for good or tell it that it was removed: a deposed leader may
  not know its successor's members. It needs no check for facts that hold under any leader.
* The leader grants a slot to its owner once all earlier owners have released it or are gone (`Releases`).
* The leader removes members that leave, are silent for the failure timeout, or are overdue (`_remove_overdue`). The log
  refuses removals by a deposed leader. A removed incarnation is gone, and its tombstone removed, after its farewell, or
  `wait_ms` after the later of the start of this epoch and this leader's last answer to it.
* The leader drains members that are heard but cannot serve, and readmits them (`DrainPolicy`).
* The leader has at most one proposal of each kind in flight: batches of members, confirmed slots, removed tombstones,
  raised fences. It computes each proposal from the present state, and so computes a failed one anew.

The work for a renewal grows with what has changed for its host; that for a change of state with the change, the slots
that wait for earlier owners, and the owners in new tables.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import assert_never

from attrs import define, evolve, field

from callboard.core.hosts.auto_drain import LEADER, DrainPolicy
from callboard.core.hosts.known_hosts import KnownHost, Liveness, Releases, find_renewal_problem
from callboard.core.hosts.leader_events import (
    CloseStream,
    DeregistrationReceived,
    HelloReceived,
    LeaderEffect,
    LeaderEvent,
    LeaderLimits,
    PortProbed,
    ProbePort,
    ProposalDone,
    ProposalFailed,
    Propose,
    QuorumCheckFailed,
    QuorumConfirmed,
    RenewalReceived,
    RenewalsReceived,
    RequestQuorumCheck,
    SendGone,
    SendGrants,
    SendReply,
    SendTable,
    SendWelcome,
    StateChanged,
    StreamEnded,
    TableRequested,
)
from callboard.core.hosts.log_requests import Proposals, RenewalChecks
from callboard.core.hosts.messages import (
    NO_INCARNATION,
    Deregistration,
    Gone,
    Grants,
    HealthReport,
    HeldSpan,
    Hello,
    Renewal,
    RenewalReply,
    TableRequest,
    Tick,
    Welcome,
)
from callboard.core.hosts.slot_index import SlotIndex
from callboard.core.hosts.tables import TableDelta, TableFeed
from callboard.core.hosts.tracing import to_leader_step
from callboard.core.hosts.views import OperatorViews
from callboard.core.state.commands import LATEST_S, Command, CommitHostBatch, EntryBudget, Removal
from callboard.core.state.records import ResultCode
from callboard.core.state.slot_membership import REASON_LENGTH_MAX, find_host_problem
from callboard.core.state.slot_records import Cause, HostMember, HostNamespace, HostRecord
from callboard.core.state.store_owners import (
    find_changed_store_problem,
    find_ownership,
    find_ownership_problem,
    find_store_owner_problem,
    find_store_problem,
)
from callboard.core.state.table_view import build_view
from callboard.core.state.tracing import Step, TraceSink, iter_steps
from callboard.core.state.versions import Policy

TAKEOVER_AFTER_MS = 500
"""A process takes over the name of a connected member only if it repeats its hello after this time. Hosts repeat theirs
every second (`host.HELLO_REPEAT_MS`)."""

INSTALL_TICKS = 4
"""The leader delays the next batch of members, by so many ticks at most, until most hosts have installed the tables of
the last one."""


@define(eq=False)
class Streams(Mapping[int, Hello]):
    """The newest hello of each open stream, by stream id. A stream is open from its first hello on; it belongs to a
    member from the welcome on."""

    _hellos: dict[int, Hello] = field(init=False, factory=dict)
    _incarnations: dict[int, int] = field(init=False, factory=dict)
    _asked_for_name_ms: dict[int, int] = field(init=False, factory=dict)
    """When each stream first asked for the name of a connected member."""
    _deferred: dict[int, int] = field(init=False, factory=dict)
    """By stream: the leadership check that has to succeed before the leader refuses its hello."""

    def __getitem__(self, stream_id: int) -> Hello:
        return self._hellos[stream_id]

    def __iter__(self) -> Iterator[int]:
        return iter(self._hellos)

    def __len__(self) -> int:
        return len(self._hellos)

    def record_hello(self, stream_id: int, hello: Hello) -> None:
        """Note the first or a later hello of a stream."""
        self._hellos[stream_id] = hello
        self._deferred.pop(stream_id, None)

    def forget(self, stream_id: int) -> int:
        """The stream ended. Returns the incarnation that it belonged to, or NO_INCARNATION."""
        for each in (self._hellos, self._asked_for_name_ms, self._deferred):
            each.pop(stream_id, None)
        return self._incarnations.pop(stream_id, NO_INCARNATION)

    def attach(self, stream_id: int, incarnation: int) -> None:
        """The stream belongs to this member from here on."""
        self._incarnations[stream_id] = incarnation
        self._asked_for_name_ms.pop(stream_id, None)

    def detach(self, stream_id: int) -> None:
        """The stream's member was removed. The stream stays open, so that the leader can tell the host."""
        del self._incarnations[stream_id]

    def incarnation(self, stream_id: int) -> int:
        """The incarnation that the stream belongs to, or NO_INCARNATION."""
        return self._incarnations.get(stream_id, NO_INCARNATION)

    @property
    def any_deferred(self) -> bool:
        """Whether a refusal waits for a leadership check."""
        return bool(self._deferred)

    def defer_rejection(self, stream_id: int, check_id: int) -> None:
        """Refuse the stream's hello later: once this leadership check, or a later one, has succeeded."""
        self._deferred[stream_id] = check_id

    def take_deferred(self, check_id: int) -> list[int]:
        """A leadership check succeeded. Returns the streams whose refusal waited for it."""
        sure = [stream_id for stream_id, least in self._deferred.items() if least <= check_id]
        for stream_id in sure:
            del self._deferred[stream_id]
        return sure

    def may_take_over_name(self, stream_id: int, now_ms: int) -> bool:
        """Whether the stream's process may take the name of a connected member: it has asked for that name long enough.

        The network may deliver a hello after its sender died; such a hello must not disconnect the next process of that
        name. A living process repeats its hello, while delayed hellos of a dead one arrive together.
        """
        return now_ms - self._asked_for_name_ms.setdefault(stream_id, now_ms) >= TAKEOVER_AFTER_MS


FORMER_PROCESSES_MAX = 10_000
"""Removed processes that one leader remembers; it forgets the oldest."""


@define(eq=False)
class Joins:
    """Hosts that wait to become members, or to change their record; the newest hello of each host name counts.

    At most one batch is in flight, of at most `items_max` hosts. If apply refuses a batch, the leader proposes its
    hosts one by one, and refuses only those that apply refuses alone.
    """

    items_max: int
    _waiting: dict[str, tuple[HostRecord, int]] = field(init=False, factory=dict)
    _names: dict[int, str] = field(init=False, factory=dict)
    _in_flight: tuple[tuple[HostRecord, int], ...] = field(init=False, default=())
    _singly: int = field(init=False, default=0)
    """How many hosts of a refused batch the leader still has to propose one by one."""
    _was_rejected: bool = field(init=False, default=False)
    """Whether the last batch had hosts, and apply refused it."""
    _former: dict[tuple[str, str], None] = field(init=False, factory=dict)
    """Names and tokens of processes that were members, the oldest first."""

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, host: HostRecord, stream_id: int) -> int | None:
        """The stream asks for `host` to become a member. Returns another stream that it displaces, if any."""
        earlier = self._waiting.get(host.name)
        self._waiting[host.name] = (host, stream_id)
        self._names[stream_id] = host.name
        if earlier is not None and earlier[1] != stream_id:
            self._names.pop(earlier[1], None)
            return earlier[1]
        return None

    def forget_stream(self, stream_id: int) -> None:
        """The stream ended, so its host no longer wants to join."""
        name = self._names.pop(stream_id, None)
        if name is not None:
            del self._waiting[name]

    def settle(self, members: Mapping[str, HostMember]) -> list[int]:
        """Forget hosts that are members now. Returns their streams."""
        settled = []
        for name, (host, stream_id) in list(self._waiting.items()):
            member = members.get(name)
            if member is not None and member.host == host:
                settled.append(stream_id)
                self.forget_stream(stream_id)
        return settled

    def follow(self, before: Mapping[str, HostMember], after: Mapping[str, HostMember]) -> None:
        """Members changed: remember the removed processes, and forget their own requests to join."""
        for name, member in before.items():
            present = after.get(name)
            if present is member or (present is not None and present.host.process == member.host.process):
                continue
            former = name, member.host.process
            self._former.pop(former, None)
            self._former[former] = None
            waiting = self._waiting.get(name)
            if waiting is not None and waiting[0].process == member.host.process:
                self.forget_stream(waiting[1])
        while len(self._former) > FORMER_PROCESSES_MAX:
            del self._former[next(iter(self._former))]

    def is_gone(self, hello: Hello, member: HostMember | None) -> bool:
        """Whether the hello comes from a former member, as far as this leader knows. `member`: the present one of that
        name."""
        if member is not None and is_of(hello, member):
            return False
        return hello.incarnation != NO_INCARNATION or self.was_member(hello.host)

    def was_member(self, host: HostRecord) -> bool:
        """Whether the process of `host` was a member and was removed: it must join as a new incarnation, with a new
        token.

        Its hello may arrive after it died, and must not disconnect the next process of that name. The removals of this
        epoch are enough for that: hellos to an earlier leader ended with that leader's streams.
        """
        return (host.name, host.process) in self._former

    def next_batch(self, room: EntryBudget, removed: Collection[tuple[str, str]]) -> tuple[HostRecord, ...]:
        """The hosts of the next batch that fit its command. Call `on_committed` or `on_rejected` with its outcome.

        `removed`: names and tokens of the processes that the command removes. The batch leaves them out: apply removes
        first, and would then add such a process as a new incarnation. After a refused batch, removals go without
        any host: refused hosts come again, and would keep dead members in the tables for ever.
        """
        waiting = (each for each in self._waiting.values() if (each[0].name, each[0].process) not in removed)
        count = 1 if self._singly else self.items_max
        hosts = room.take(host for host, _ in islice(waiting, 0 if removed and self._was_rejected else count))
        self._in_flight = tuple(self._waiting[host.name] for host in hosts)
        return hosts

    def on_committed(self) -> None:
        """The batch committed."""
        self._was_rejected = False
        self._singly = max(0, self._singly - len(self._in_flight))

    def on_rejected(self) -> int | None:
        """Apply refused the batch, and would refuse it again. Returns the stream of the refused host, if it is
        known."""
        tried, self._in_flight = self._in_flight, ()
        self._was_rejected = bool(tried)
        if len(tried) == 1:
            self._singly = max(0, self._singly - 1)
            return tried[0][1]
        self._singly = len(tried)
        return None


@define(eq=False)
class LeaderProtocol:
    """See the module's description. `handle` takes events; times are milliseconds of any clock that never goes back."""

    name: str
    epoch: int
    namespace: HostNamespace
    started_ms: int
    limits: LeaderLimits = field(factory=LeaderLimits)
    trace: TraceSink | None = None
    _over: bool = field(init=False, default=False)
    _now_ms: int = field(init=False)
    _liveness: Liveness = field(init=False)
    _hosts: dict[int, KnownHost] = field(init=False)
    """The same as `_liveness.hosts`."""
    _removes_overdue_from_ms: int = field(init=False)
    """Before this time, the leader removes no overdue host."""
    _installed_by_ms: int = field(init=False)
    """Until then the leader delays the next batch while most hosts lag. Otherwise it would send new tables faster than
    the hosts of a large cluster install them, and then remove these hosts."""
    _streams: Streams = field(init=False, factory=Streams)
    _joins: Joins = field(init=False)
    _releases: Releases = field(init=False)
    _checks: RenewalChecks = field(init=False)
    _proposals: Proposals = field(init=False, factory=Proposals)
    _drains: DrainPolicy = field(init=False)
    _feed: TableFeed = field(init=False)
    views: OperatorViews = field(init=False)
    """The leader's knowledge, as operators see it."""
    _effects: list[LeaderEffect] = field(init=False, factory=list)
    _noted: list[tuple[int, Step]] = field(init=False, factory=list)

    def __attrs_post_init__(self) -> None:
        self._now_ms = self._removes_overdue_from_ms = self._installed_by_ms = self.started_ms
        self._checks = RenewalChecks(self.started_ms)
        self._liveness = Liveness(self.namespace, self.started_ms)
        self._hosts = self._liveness.hosts
        self._joins = Joins(self.limits.batch_items_max)
        self._releases = Releases(SlotIndex(self.namespace), self._hosts)
        self._feed = TableFeed(self.limits.steps_kept, build_view(self.namespace))
        self._drains = DrainPolicy(self.namespace, self.limits.auto_drain)
        self._drains.follow(self.namespace, self._now_ms)
        self.views = OperatorViews(self._releases, self._liveness, self._drains)
        self._follow_members()
        self.views.note_waits(self._now_ms)
        self._trace_step("NewLeader", version=self.namespace.version.wire)
        self._trace_steps(())

    def _trace_step(self, action: str, **fields: object) -> None:
        """Trace a step of the specification that returns no effect; `to_leader_step` traces the others."""
        if self.trace is not None:
            self._noted.append((len(self._effects), (action, fields)))

    def _trace_steps(self, effects: Sequence[LeaderEffect]) -> None:
        if self.trace is not None:
            noted, self._noted = self._noted, []
            common = {"namespace": self.name, "epoch": self.epoch, "now_ms": self._now_ms}
            for action, fields in iter_steps(noted, effects, to_leader_step):
                self.trace(action, {**common, **fields})

    def handle(self, event: LeaderEvent, now_ms: int) -> list[LeaderEffect]:
        """Take in one event. Returns the effects, to be carried out in this order; none after the end of this epoch."""
        self._now_ms = max(self._now_ms, now_ms)
        if isinstance(event, StateChanged) and event.epoch != self.epoch:
            self.close()
        if self._over:
            return []
        self._on_event(event)
        self._remove_overdue()
        self._remove_unresponsive()
        self._begin_check()
        self._propose()
        effects, self._effects = self._effects, []
        self._trace_steps(effects)
        return effects

    def _on_event(self, event: LeaderEvent) -> None:
        match event:
            case RenewalReceived(stream_id, renewal):
                self._on_renewal(stream_id, renewal)
            case RenewalsReceived(renewals):
                self._on_renewals(renewals)
            case HelloReceived(stream_id, hello):
                self._on_hello(stream_id, hello)
            case StateChanged(namespace):
                self._on_state_changed(namespace)
            case QuorumConfirmed(check_id):
                self._on_quorum_confirmed(check_id)
            case QuorumCheckFailed(check_id):
                self._on_quorum_check_failed(check_id)
            case ProposalDone() | ProposalFailed():
                self._on_proposal_ended(event)
            case DeregistrationReceived(stream_id, deregistration):
                self._on_deregistration(stream_id, deregistration)
            case TableRequested(stream_id, request):
                self._on_table_requested(stream_id, request)
            case StreamEnded(stream_id):
                self._forget_stream(stream_id)
            case PortProbed(name, is_reached):
                self._drains.record_probe(name, LEADER, is_reached=is_reached)
            case Tick():
                pass
            case unreachable:
                assert_never(unreachable)

    def is_failover_imminent(self, now_ms: int) -> bool:
        """Whether the wait for a lost host is nearly over. A new leader would have to restart it."""
        return self._liveness.is_failover_imminent(now_ms)

    def was_late(self, now_ms: int) -> None:
        """Restart all timeouts for silent hosts: this process was frozen or overloaded until now."""
        self._liveness.reset_silence(now_ms)
        self._drains.note_stall(now_ms)
        self._removes_overdue_from_ms = now_ms + self.namespace.settings.failure_timeout_ms

    def close(self) -> None:
        """End this leader's work: it returns no more effects. Idempotent."""
        if not self._over:
            self._over = True
            self._trace_step("StepDown")
            self._trace_steps(())

    def next_deadline_ms(self) -> int | None:
        """When the next `Tick` is due, or None if only other events can change anything."""
        if self._over:
            return None
        due = self._liveness.timeouts_ms(self._now_ms)
        due += self._releases.overdue_times_ms(self._liveness.removals)
        due.append(self._removes_overdue_from_ms)
        due += map(self._compute_lease_end_ms, self._list_unresponsive())
        if self._liveness.is_majority_lagging():
            due.append(self._installed_by_ms)
        tombstone_ms = self._liveness.tombstone_due_ms
        check_ms = self._checks.begin_at_ms(asked=self._streams.any_deferred)
        if tombstone_ms is not None and not self._proposals.is_in_flight("tombstones"):
            due.append(max(tombstone_ms, self._proposals.not_before_ms("tombstones", tombstone_ms)))
        if check_ms is not None:
            due.append(check_ms)
        due += self._proposals.pauses_ms()
        due = [at_ms for at_ms in due if at_ms > self._now_ms]
        return min(due, default=None)

    @property
    def exclusive(self) -> bool:
        """Whether slots are handed over with leases, grants and fences."""
        return self.namespace.policy is Policy.EXCLUSIVE

    # ---- hellos and streams

    def _on_hello(self, stream_id: int, hello: Hello) -> None:
        problem = find_hello_problem(hello, self._streams.get(stream_id), self.name)
        if problem is not None:
            self._close(stream_id, "INVALID_ARGUMENT", problem)
        elif stream_id not in self._streams and len(self._streams) >= self.limits.streams_max:
            text = f"namespace {self.name} has {len(self._streams)} streams, the most allowed"
            self._close(stream_id, "RESOURCE_EXHAUSTED", text)
        else:
            self._streams.record_hello(stream_id, hello)
            self._reply_to_hello(stream_id, hello, leads=False)

    def _reply_to_hello(self, stream_id: int, hello: Hello, *, leads: bool) -> None:
        """Welcome the host, let it join, or refuse it. `leads`: a leadership check has succeeded since the hello came.

        A host takes a refusal as final, but a later leader might admit it; so the leader checks its leadership first.
        It needs no check to refuse a removed incarnation up to the newest that it ever knew: numbers ascend, so no
        later leader gives that one out again.
        """
        member = self.namespace.members.get(hello.host.name)
        rejection = find_admission_problem(hello, self.name, self.namespace)
        if rejection is None and not self.limits.stores_may_change:
            rejection = find_changed_store_problem(self.name, self.namespace, hello.host)
        if rejection is not None or self._joins.is_gone(hello, member):
            is_certain = rejection is None and NO_INCARNATION < hello.incarnation <= self._liveness.newest
            if not leads and not is_certain:
                self._streams.defer_rejection(stream_id, self._checks.check_id + 1)
            elif rejection is not None:
                self._close(stream_id, "FAILED_PRECONDITION", rejection)
            else:
                self._send_gone(stream_id, hello.incarnation)
        elif member is None or not is_of(hello, member):
            # The host may have died since it sent a hello that a relay repeats: only a host's own hello lets it join.
            if not hello.by_relay and self._may_have_name(member, stream_id):
                self._join(hello, stream_id)
        else:
            self._send_welcome(stream_id, hello, member)

    def _send_welcome(self, stream_id: int, hello: Hello, member: HostMember) -> None:
        changed = hello.incarnation != NO_INCARNATION and member.host != hello.host
        if changed and (not hello.by_relay or only_adds(member.host, hello.host)):
            self._join(hello, stream_id)
        known = self._hosts[member.incarnation]
        if hello.connection < known.connection:
            text = f"connection {hello.connection} is older than {known.connection}"
            self._close(stream_id, "ABORTED", text)
            return
        self._attach(known, stream_id, hello)

    def _may_have_name(self, member: HostMember | None, stream_id: int) -> bool:
        """Whether the stream's process may join under the name of `member`: that name is free, its member is not
        connected, or the process has asked for it long enough."""
        is_free = member is None or self._hosts[member.incarnation].stream_id in {None, stream_id}
        return is_free or self._streams.may_take_over_name(stream_id, self._now_ms)

    def _join(self, hello: Hello, stream_id: int) -> None:
        displaced = self._joins.add(hello.host, stream_id)
        if displaced is not None and self._streams.incarnation(displaced) == NO_INCARNATION:
            self._close(displaced, "ABORTED", f"another process says that it is host {hello.host.name}")

    def _attach(self, known: KnownHost, stream_id: int, hello: Hello) -> None:
        """Make this stream the member's, end its older one, and send the welcome and the tables that the host lacks.

        If the host repeats its hello on the member's own stream, the leader does not send the tables again.
        """
        repeated = known.stream_id == stream_id
        if known.stream_id is not None and not repeated:
            self._close(known.stream_id, "ABORTED", f"a newer connection of host {known.name} took over")
        self._streams.attach(stream_id, known.incarnation)
        known.on_connected(stream_id, hello.connection)
        if not hello.by_relay:
            self._liveness.note_heard(known, self._now_ms)
            self._drains.observe(known.name, None, self._now_ms)
        namespace = self.namespace
        welcome = Welcome(
            known.incarnation,
            self.epoch,
            namespace.policy,
            namespace.slot_bits,
            namespace.settings,
            find_ownership(namespace, namespace.members[known.name].host),
            namespace.cluster_id,
        )
        self._effects.append(SendWelcome(stream_id, welcome))
        if not repeated:
            self._trace_step("RecvReport", by="hello", incarnation=known.incarnation, version=hello.have_version)
            self._send_tables(known, stream_id, self._feed.find_deltas(hello.have_version, hello.have_digest))

    def _send_tables(self, known: KnownHost, stream_id: int, path: list[TableDelta]) -> None:
        known.sent_version = self._feed.view.version
        if not path:
            return
        self._effects += [SendTable(stream_id, delta) for delta in path]
        versions = ((delta.from_version, delta.to_version) for delta in path)
        self._trace_step("SendTable", incarnation=known.incarnation, path=versions)
        self._liveness.note_tables_sent(known, self._now_ms)

    def _on_table_requested(self, stream_id: int, request: TableRequest) -> None:
        known = self._hosts.get(request.incarnation)
        if known is None or known.stream_id != stream_id:
            return
        if known.may_request_snapshot(self._now_ms, self.namespace.settings.tick_ms):
            self._trace_step("RecvReport", by="request", incarnation=known.incarnation, version=request.have_version)
            self._send_tables(known, stream_id, [self._feed.snapshot()])

    def _send_gone(self, stream_id: int, incarnation: int) -> None:
        self._trace_step("RejectGone", incarnation=incarnation)
        rejection = build_final_rejection(self._streams[stream_id], incarnation, self.namespace)
        known = self._hosts.get(incarnation)
        awaits_deregistration = known is not None and not known.deregistration
        self._effects.append(SendGone(stream_id, evolve(rejection, awaits_deregistration=awaits_deregistration)))

    def _close(self, stream_id: int, status: str, text: str) -> None:
        self._effects.append(CloseStream(stream_id, status, text))
        self._forget_stream(stream_id)

    def _forget_stream(self, stream_id: int) -> None:
        self._joins.forget_stream(stream_id)
        known = self._hosts.get(self._streams.forget(stream_id))
        if known is not None and known.stream_id == stream_id:
            known.stream_id = None

    # ---- renewals

    def _on_renewals(self, renewals: Iterable[RenewalReceived]) -> None:
        for each in renewals:
            self._on_renewal(each.stream_id, each.renewal)

    def _on_renewal(self, stream_id: int, renewal: Renewal) -> None:
        if stream_id not in self._streams:
            self._close(stream_id, "FAILED_PRECONDITION", "a renewal came before the hello")
            return
        if renewal.epoch > self.epoch:
            # This leader is deposed and does not know yet. It has not seen the newest members and tables, so it must
            # not judge what the host sends.
            text = f"a leader of epoch {renewal.epoch} has followed the one of epoch {self.epoch}"
            self._close(stream_id, "ABORTED", text)
            return
        known = self._hosts.get(renewal.incarnation)
        if known is None or not self._liveness.is_member(renewal.incarnation):
            # This needs no leadership check: a leader of this or an earlier epoch made the incarnation a member, and
            # this leader has followed the log since.
            self._send_gone(stream_id, renewal.incarnation)
            return
        stale = known.stream_id != stream_id or renewal.connection != known.connection
        if stale or renewal.number <= known.last_number:
            return
        problem = find_renewal_problem(renewal, self.namespace)
        if problem is not None:
            self._close(stream_id, "INVALID_ARGUMENT", f"renewal {renewal.number} of host {known.name}: {problem}")
            return
        self._liveness.note_heard(known, self._now_ms)
        self._observe_health(known.name, renewal.health)
        who, number = renewal.incarnation, renewal.number
        self._trace_step("RecvReport", by="renewal", incarnation=who, version=renewal.version, number=number)
        if known.take_in(renewal):
            for owner in sorted(self._releases.find_clear_slots(known, self._now_ms)):
                self._push_grants(self._hosts.get(owner))
        self._liveness.note_installed(known, self._now_ms)
        if renewal.requests and self.exclusive:
            self._releases.request(known.incarnation, renewal.requests, self._now_ms)
        if renewal.leaving:
            self._liveness.removals.setdefault(known.incarnation, (Cause.LEFT, f"{known.name} left"))
        if not known.removed_as_overdue:
            self._checks.collect(known.incarnation, renewal.number)

    def _on_deregistration(self, stream_id: int, deregistration: Deregistration) -> None:
        """The incarnation holds nothing any more: let other hosts have its slots at once. A forged farewell would give
        one slot to two hosts, so the leader checks the sender first."""
        known = self._hosts.get(deregistration.incarnation)
        if deregistration.incarnation > self._liveness.newest:
            # Another cluster's incarnation, or one that joined under a later leader, which has to hear the farewell.
            hello = self._streams.get(stream_id)
            if hello is not None and hello.incarnation == deregistration.incarnation:
                self._streams.defer_rejection(stream_id, self._checks.check_id + 1)
            return
        if known is None or not known.process:  # no tombstone any more, or one without a token: the lease decides
            self._confirm_deregistration(stream_id, deregistration)
            return
        problem = find_deregistration_problem(deregistration, self._streams.get(stream_id), known)
        if problem is not None:
            self._close(stream_id, "PERMISSION_DENIED", problem)
            return
        self._trace_step("RecvDeregistration", incarnation=deregistration.incarnation)
        known.deregistration = True
        self._liveness.schedule_tombstones(self._now_ms)
        self._checks.forget(known.incarnation)
        if self._liveness.is_member(deregistration.incarnation):
            cause = Cause.CRASHED if deregistration.has_crashed else Cause.LEFT
            self._liveness.removals[known.incarnation] = (cause, f"{known.name} left")
        else:
            self._confirm_deregistration(stream_id, deregistration)

    def _confirm_deregistration(self, stream_id: int, deregistration: Deregistration) -> None:
        """Confirm the farewell of an incarnation that was removed before. (The leader sends GONE to a member once its
        removal has committed.)"""
        hello = self._streams.get(stream_id)
        if hello is not None:
            self._effects.append(
                SendGone(stream_id, build_final_rejection(hello, deregistration.incarnation, self.namespace))
            )

    # ---- leadership checks

    def _begin_check(self) -> None:
        tick_ms = self.namespace.settings.tick_ms
        renewals = self._checks.begin(self._now_ms, tick_ms, asked=self._streams.any_deferred)
        if renewals is not None:
            self._effects.append(RequestQuorumCheck(self._checks.check_id, renewals))

    def _on_quorum_confirmed(self, check_id: int) -> None:
        """Answer the renewals, and refuse the hellos, that came before the check. An answer extends a lease, so only
        present members get one: no other host has a `stream_id`. The wait for that lease counts from now."""
        renewals = self._checks.on_confirmed(check_id)
        if renewals is None:
            return
        if renewals:
            self._liveness.note_answered(self._now_ms)
        for incarnation, number in renewals.items():
            known = self._hosts.get(incarnation)
            if known is None or known.stream_id is None or known.deregistration or known.removed_as_overdue:
                continue
            fault = self.namespace.get_drain_fault(known.name)
            if fault and self._is_unresponsive(known):
                self._effects.append(SendGrants(known.stream_id, Grants(incarnation, self.epoch, (), fault.value)))
                continue
            known.answered_ms = self._now_ms
            grants = self._collect_grants(known)
            version = self._feed.view.version
            leaves = self.namespace.members[known.name].host.leaving
            reply = RenewalReply(number, incarnation, self.epoch, version, known.holding_known, grants, leaves=leaves)
            if fault:
                reply = evolve(reply, drained_for=fault.value)
            self._effects.append(SendReply(known.stream_id, reply))
        for stream_id in self._streams.take_deferred(check_id):
            hello = self._streams.get(stream_id)
            if hello is not None:  # the refusal of another stream may have closed this one
                self._reply_to_hello(stream_id, hello, leads=True)

    def _on_quorum_check_failed(self, check_id: int) -> None:
        if self._checks.on_failed(check_id):
            self._trace_step("EndRound", round=check_id)

    def _collect_grants(self, known: KnownHost) -> tuple[HeldSpan, ...]:
        return self._releases.list_due_grants(known)[: self.limits.grants_max] if self.exclusive else ()

    # ---- the replicated namespace

    def _on_state_changed(self, namespace: HostNamespace) -> None:
        before, self.namespace = self.namespace, namespace
        if namespace.version != before.version:
            members = (member.incarnation for member in namespace.members.values())
            self._trace_step("FollowLog", version=namespace.version.wire, members=members)
        if namespace.members is not before.members or namespace.drains is not before.drains:
            self._drains.follow(namespace, self._now_ms)
        affected = self._releases.update(namespace, self._now_ms)
        for incarnation in affected:
            if incarnation in self._hosts:
                self._hosts[incarnation].grants = None
        if namespace.members is not before.members or namespace.tombstones is not before.tombstones:
            self._joins.follow(before.members, namespace.members)
            self._follow_members()
        if namespace.grants is not before.grants:
            self.views.note_waits(self._now_ms)
        if namespace.version != before.version:
            self._follow_version()
        for stream_id in self._joins.settle(namespace.members):
            hello = self._streams[stream_id]
            known = self._hosts[namespace.members[hello.host.name].incarnation]
            if known.stream_id != stream_id:
                self._attach(known, stream_id, hello)
        for incarnation in sorted(affected):
            self._push_grants(self._hosts.get(incarnation))

    def _push_grants(self, known: KnownHost | None) -> None:
        if known is None or known.stream_id is None:
            return
        grants = self._collect_grants(known)
        if grants:
            self._effects.append(SendGrants(known.stream_id, Grants(known.incarnation, self.epoch, grants)))

    def _follow_members(self) -> None:
        for known in self._liveness.follow(self.namespace, self._now_ms):
            self._checks.forget(known.incarnation)
            stream_id, known.stream_id = known.stream_id, None
            if stream_id is not None:
                # The stream stays open: for GONE, or for the hello of a host that missed its welcome.
                self._streams.detach(stream_id)
                self._send_gone(stream_id, known.incarnation)

    def _follow_version(self) -> None:
        self._feed.follow(self.namespace)
        for known in self._hosts.values():
            if known.stream_id is not None:
                self._send_tables(known, known.stream_id, self._feed.find_deltas(known.sent_version))

    # ---- automatic drains

    def _observe_health(self, name: str, report: HealthReport) -> None:
        self._drains.observe(name, report, self._now_ms)
        members = self.namespace.members
        for suspect in report.unreached:
            if self._drains.find_lone_accuser(suspect) == name:
                hosts = members[suspect].host, members[name].host
                self._effects.append(ProbePort(*hosts, self.namespace.cluster_id, self._drains.period_ms))

    def _is_unresponsive(self, known: KnownHost) -> bool:
        """Whether slots wait for a drained member whose release may never arrive. Its lease is not renewed meanwhile,
        so the handoff takes one lease at most."""
        return known.incarnation in self._releases.index.waiting and self._drains.is_unresponsive(known.name)

    def _list_unresponsive(self) -> list[KnownHost]:
        members = self.namespace.members
        drained = (self._hosts[members[name].incarnation] for name in self._drains.drained)
        return [known for known in drained if self._is_unresponsive(known)]

    def _compute_lease_end_ms(self, known: KnownHost) -> int:
        return max(self.started_ms, known.answered_ms or self.started_ms) + self.namespace.settings.wait_ms()

    def _remove_unresponsive(self) -> None:
        """Safety does not depend on this timing: slots wait for the tombstone, as after any removal."""
        for known in self._list_unresponsive():
            if self._now_ms >= self._compute_lease_end_ms(known):
                known.removed_as_overdue = True
                reason = f"{known.name} was drained, and did not release its slots in time"
                self._liveness.removals.setdefault(known.incarnation, (Cause.OVERDUE, reason))

    def _build_drains(self) -> Command | None:
        changes = self._drains.decide(self._now_ms)
        if not changes:
            return None
        batch = CommitHostBatch(self.epoch, self.name)
        room = EntryBudget.for_command(evolve(batch, at_s=LATEST_S), self.limits.command_bytes_max)
        return evolve(batch, drains=room.take(changes))

    # ---- time and proposals

    def _remove_overdue(self) -> None:
        """Remove the host that has been overdue for longest, and no other one within a failure timeout.

        If many hosts are overdue at once, the cluster is overloaded. Each removal adds load, since slots move and the
        host joins again.
        """
        if self._now_ms < self._removes_overdue_from_ms:
            return
        owing = self._releases.find_overdue(self._now_ms)
        late_ms = {
            each: by_ms
            for each in (*owing, *self._liveness.find_lagging(self._now_ms))
            if self._liveness.is_staying(each)
            and (by_ms := self._releases.overdue_ms(self._hosts[each], self._now_ms)) is not None
        }
        if not late_ms:
            return
        known = self._hosts[max(late_ms, key=late_ms.__getitem__)]
        timeout_ms = self.namespace.settings.failure_timeout_ms
        self._removes_overdue_from_ms = self._now_ms + timeout_ms
        known.removed_as_overdue = True
        why = f"has not installed a table for {timeout_ms / 1000:g} s"
        if known.incarnation in owing:
            why = "is overdue with releasing slots"
        self._liveness.removals[known.incarnation] = (Cause.OVERDUE, f"{known.name} {why}")

    def _propose(self) -> None:
        for kind, work in (
            ("batch", self._build_batch),
            ("drains", self._build_drains),
            ("tombstones", self._build_remove_tombstones),
            ("confirm", self._build_confirmation),
            ("fence", self._build_raise_fences),
        ):
            command = work() if self._proposals.may_begin(kind, self._now_ms) else None
            if command is not None:
                self._effects.append(Propose(self._proposals.begin(kind), command))

    def _build_batch(self) -> Command | None:
        reasons = self._liveness.to_remove(self._now_ms, self.limits.batch_items_max)
        if not len(self._joins) and not reasons:
            return None
        if self._now_ms < self._installed_by_ms and self._liveness.is_majority_lagging():
            return None
        reason = "; ".join(text for _, text in reasons.values())[:REASON_LENGTH_MAX]
        batch = CommitHostBatch(self.epoch, self.name, reason=reason)
        room = EntryBudget.for_command(
            evolve(batch, at_s=LATEST_S), self.limits.command_bytes_max
        )  # the driver adds the time
        removals = room.take(Removal(self._hosts[each].name, each, cause) for each, (cause, _) in reasons.items())
        # Batches that follow each other are a tick apart, so that many hosts that start together need few versions.
        tick_ms = self.namespace.settings.tick_ms
        self._proposals.pause("batch", self._now_ms + tick_ms)
        self._installed_by_ms = self._now_ms + INSTALL_TICKS * tick_ms
        upserts = self._joins.next_batch(
            room, {(each.name, self._hosts[each.incarnation].process) for each in removals}
        )
        return evolve(batch, upserts=upserts, removals=removals)

    def _build_remove_tombstones(self) -> Command | None:
        command = self._liveness.find_removable_tombstones(self.name, self._now_ms, self.limits.command_bytes_max)
        for each in command.incarnations if command is not None else ():
            self._trace_step(
                "Gone", incarnation=each, by="deregistration" if self._hosts[each].deregistration else "wait"
            )
        return command

    def _build_confirmation(self) -> Command | None:
        return self._releases.build_confirmation(self.name, self.limits.command_bytes_max) if self.exclusive else None

    def _build_raise_fences(self) -> Command | None:
        return self._releases.build_raise_fences(self.name, self.limits.command_bytes_max) if self.exclusive else None

    def _on_proposal_ended(self, event: ProposalDone | ProposalFailed) -> None:
        kind = self._proposals.end(event.proposal_id)
        if kind is None:
            return
        if isinstance(event, ProposalFailed) or event.reply.code is not ResultCode.OK:
            self._proposals.pause(kind, self._now_ms + self.namespace.settings.tick_ms)
        if isinstance(event, ProposalFailed) or kind != "batch":
            return
        if event.reply.succeeded:
            self._joins.on_committed()
        elif event.reply.code in {ResultCode.INVALID, ResultCode.LIMIT, ResultCode.CONFLICT}:
            culprit = self._joins.on_rejected()
            if culprit is not None and culprit in self._streams:
                is_conflict = event.reply.code is ResultCode.CONFLICT
                status = "FAILED_PRECONDITION" if is_conflict else "RESOURCE_EXHAUSTED"
                self._close(culprit, status, event.reply.detail)


def is_of(hello: Hello, member: HostMember) -> bool:
    """Whether the hello comes from `member`: it has that process's token, and names no other incarnation.

    An incarnation number proves nothing, since every table has it.
    """
    return hello.host.process == member.host.process and hello.incarnation in {NO_INCARNATION, member.incarnation}


def find_deregistration_problem(deregistration: Deregistration, hello: Hello | None, known: KnownHost) -> str | None:
    """Why the farewell does not come from `known`, the incarnation that it names, as one line; None if it does.

    `hello`: the newest on the stream. Servers compare its host name with the peer's certificate, so that both the name
    and the token must fit.
    """
    if hello is None:
        return f"a farewell of incarnation {deregistration.incarnation} came before the hello"
    if hello.host.name != known.name:
        return f"incarnation {deregistration.incarnation} is of host {known.name}, not of {hello.host.name}"
    if (deregistration.process or hello.host.process) != known.process:
        return f"no proof that the farewell comes from incarnation {deregistration.incarnation} of host {known.name}"
    return None


def find_hello_problem(hello: Hello, earlier: Hello | None, namespace_name: str) -> str | None:
    """Why any leader refuses this hello, as one line, or None. `earlier`: the stream's hello before; all hellos of a
    stream name one host."""
    if hello.namespace != namespace_name:
        return f"host {hello.host.name} is of namespace {hello.namespace}, not {namespace_name}"
    if earlier is not None and hello.host.name != earlier.host.name:
        return f"host name changed from {earlier.host.name} to {hello.host.name} on one stream"
    return find_host_problem(hello.host) or find_ownership_problem(hello.host.store_floor)


def find_admission_problem(hello: Hello, namespace_name: str, namespace: HostNamespace) -> str | None:
    """Why the host cannot be a member of the namespace as it is now, as one line, or None.

    A host with an incarnation of a former placement cluster read its store's floor long ago, so the leader does not
    judge that floor. It sends GONE, and the host's next incarnation reads the store again.
    """
    if hello.policy is not namespace.policy:
        problem = f"host {hello.host.name} has policy {hello.policy}, but namespace {namespace_name} {namespace.policy}"
        other = f"delete the namespace if nobody uses it, and create it with --policy {hello.policy}"
        return f"{problem}: set Host(policy=Policy.{namespace.policy.name}), or {other}"
    other_store = find_store_problem(namespace.policy, namespace.members, hello.host)
    if other_store is not None or hello.incarnation != NO_INCARNATION:
        return other_store
    return find_store_owner_problem(namespace_name, namespace, hello.host)


def only_adds(known: HostRecord, said: HostRecord) -> bool:
    """Whether `said` differs from the member's record `known` only in that the host leaves. Hosts never take that back,
    so the leader accepts it even from an old hello that a relay repeats."""
    return evolve(known, leaving=True) == said


def build_final_rejection(hello: Hello, incarnation: int, namespace: HostNamespace) -> Gone:
    """The GONE message for a removed process. `incarnation`: NO_INCARNATION if it never learned that it was a
    member."""
    name = hello.host.name
    member, tombstone = namespace.members.get(name), namespace.tombstones.get(incarnation)
    replaced = member is not None and member.host.process != hello.host.process
    why = f": {tombstone.reason}" if tombstone is not None and tombstone.reason else ""
    who = "this process" if incarnation == NO_INCARNATION else f"incarnation {incarnation}"
    return Gone(incarnation, f"{who} of {name} was removed{why}", replaced)
