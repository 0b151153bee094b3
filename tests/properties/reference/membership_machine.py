"""Compares the replicated state machine with `spec.model.membership`.

The log is a list. One replica applies entries immediately, another lags, and both crash and restart from snapshots.
Session limits are low so that tests reach them. Every step checks ApplyOnce, GenerationExact, ReplicaAgreement,
LinearizableMembership (each response matches the model at its log position) and DurableMembership (a restart recovers
the same state).
"""

import hashlib
from typing import Any

from attrs import define, field
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from callboard.core.state import commands, deleted_namespaces, membership, snapshot
from callboard.core.state.commands import (
    AwaitState,
    BeginRestore,
    Command,
    CommitBatch,
    CompleteRestore,
    CreateNamespace,
    DeleteNamespace,
    EndGroup,
    OpenSession,
    OperatorRequest,
    RaiseFeatureLevel,
    RaiseGeneration,
    RecordBackup,
    Removal,
    Request,
    RequestId,
    StartEpoch,
    TakeState,
)
from callboard.core.state.feature_levels import KNOWN_FEATURE_LEVEL
from callboard.core.state.records import CommandResult, ReplicatedState
from callboard.core.state.sidecar_records import SidecarNamespace, SidecarRecord
from harness.checkers.violation import PropertyViolation
from spec.model.membership import GenerationExact, Host, IncarnationsUnique, Log, Version, wire
from spec.model.membership import Namespace as ModelNamespace
from tests.support.models import SideBySide, agree, agree_on_fields

NAMES = ("10.0.0.1:50002", "10.0.0.2:50002", "10.0.0.3:50002")
NAMESPACES = ("default", "other")
TYPES = ("Cart", "Lamp")
OPERATORS = ("a", "b", "c", "d")
ANSWERED_WITH_A_VERSION = (CreateNamespace, DeleteNamespace, CommitBatch, RaiseGeneration)
LIMITS = {"SESSIONS_MAX": 4, "SESSION_IDLE_ENTRIES": 12, "RESULTS_PER_SESSION_MAX": 2, "OPERATOR_RESULTS_MAX": 2}

hosts = st.builds(
    SidecarRecord,
    name=st.sampled_from(NAMES),
    app_id=st.sampled_from(("shop", "house")),
    actor_types=st.sets(st.sampled_from(TYPES), min_size=1).map(lambda types: tuple(sorted(types))),
    port=st.sampled_from((0, 1, 2)),
)


def as_host(host: SidecarRecord) -> Host:
    """Convert a sidecar record to the model's type."""
    return Host(host.name, (host.app_id, host.actor_types, host.port))


def members_of(namespace: SidecarNamespace) -> dict[str, tuple[Host, int]]:
    """Return the members and their incarnations."""
    return {name: (as_host(member.host), member.incarnation) for name, member in namespace.members.items()}


def members_of_model(namespace: ModelNamespace) -> dict[str, tuple[Host, int]]:
    """Return the model's members and their incarnations."""
    return {name: (host, namespace.incarnations[name]) for name, host in namespace.hosts.items()}


@define
class Replica:
    """One copy of the state, and the snapshot that it would restart from."""

    state: ReplicatedState = field(factory=ReplicatedState)
    saved: bytes = field(factory=lambda: snapshot.encode_state(ReplicatedState()))
    replies: list[CommandResult] = field(factory=list)

    def catch_up(self, log: list[bytes], until: int) -> None:
        while self.state.applied_index < until:
            index = self.state.applied_index + 1
            request = commands.decode_request(log[index - 1])
            self.state, result = membership.apply(self.state, index, request)
            self.replies.append(result)

    def crash(self) -> None:
        self.state = snapshot.decode_state(self.saved)
        del self.replies[self.state.applied_index :]


class MembershipMachine(SideBySide):
    """Appends commands to the log, including retries and commands of deposed leaders."""

    def __init__(self) -> None:
        super().__init__()
        self.limits = {name: getattr(membership, name) for name in LIMITS}
        for name, limit in LIMITS.items():
            setattr(membership, name, limit)
        self.log: list[bytes] = []
        self.first, self.lagging = Replica(), Replica()
        sessions, idle, replies, operators = LIMITS.values()
        self.model = Log(sessions, idle, replies, operators, watermarks_max=1)
        self.names_kept, deleted_namespaces.NAMES_KEPT = deleted_namespaces.NAMES_KEPT, 1
        self.history: dict[str, list[tuple[Version, frozenset[Host]]]] = {}
        self.next_sequence: dict[int, int] = {}
        self.session_requests: list[Request] = []
        self.operator_requests: list[tuple[str, Command]] = []
        self.repeated = 0

    def submit(self, request: Request) -> None:
        """Apply an entry to the implementation and the model, and compare their responses."""
        self.log.append(commands.encode_request(request))
        self.first.catch_up(self.log, len(self.log))
        result = self.first.replies[-1]
        identity = request.request_id
        if identity.session == commands.NO_SESSION:
            expected = self.model.entry(lambda: self.apply_request(request))
        else:
            expected = self.model.once(
                identity.session, identity.sequence, identity.acknowledged_below, lambda: self.apply_request(request)
            )
        agree_on_fields(
            self.classify_mismatch(request, {result.code.value, expected[0]}),
            f"the response to {type(request.command).__name__}",
            ("code", "number"),
            (result.code.value, result.number),
            expected,
        )

    def classify_mismatch(self, request: Request, codes: set[str]) -> str:
        """Return the property that differing responses would violate."""
        if (
            codes & {"stale_request", "expired_session"}
            or request.operator is not None
            or request in self.session_requests
        ):
            return "ApplyOnce"
        about_version = isinstance(request.command, ANSWERED_WITH_A_VERSION) and codes <= {"ok", "unchanged"}
        return "GenerationExact" if about_version and self.members_agree() else "LinearizableMembership"

    def members_agree(self) -> bool:
        """Return whether every namespace has the model's members."""
        found = {name: members_of(namespace) for name, namespace in self.first.state.namespaces.items()}
        return found == {name: members_of_model(namespace) for name, namespace in self.model.namespaces.items()}

    def apply_request(self, request: Request) -> tuple[str, int]:
        """Apply a request to the model, deduplicating operator requests."""
        operation = request.operator
        if operation is None:
            return self.apply_command(request.command)
        return self.model.apply_operator_request(
            operation.request_id, operation.digest, lambda: self.apply_command(request.command)
        )

    def apply_command(self, command: Command) -> tuple[str, int]:
        """Apply a command to the model."""
        match command:
            case OpenSession():
                return self.model.open_session()
            case StartEpoch(replica_id, nonce):
                return self.model.start_epoch(f"{replica_id}/{nonce}")
            case RaiseFeatureLevel(epoch, level):
                return self.model.raise_level(epoch, level)
            case CreateNamespace(name):
                return self.model.create(name)
            case DeleteNamespace(name):
                return self.model.delete(name)
            case CommitBatch(epoch, name, upserts, removals):
                incarnations = {removal.name: removal.incarnation for removal in removals}
                return self.model.batch(epoch, name, [as_host(host) for host in upserts], incarnations)
            case RaiseGeneration(generation):
                return self.model.raise_generation(generation)
            case BeginRestore(source, generation, epoch, next_incarnation):
                return self.model.begin_restore(source, generation, epoch, next_incarnation - 1)
            case CompleteRestore(source):
                return self.model.complete_restore(source)
            case RecordBackup(made_ms):
                return self.model.record_backup(made_ms)
            case EndGroup():
                return self.model.end_group()
        raise AssertionError(f"no rule for {command}")

    def submit_in_session(self, command: Command, data: Any, operator: OperatorRequest | None = None) -> None:
        """Submit a command with a deduplication id, as replicas do."""
        session = data.draw(st.sampled_from(sorted(self.next_sequence)), label="session")
        sequence = self.next_sequence[session]
        self.next_sequence[session] = sequence + 1
        below = data.draw(st.integers(max(1, sequence - 3), sequence), label="acknowledged_below")
        request = Request(command, RequestId(session, sequence, below), operator)
        self.submit(request)
        self.session_requests.append(request)

    # -- rules -------------------------------------------------------------------------------------------

    @initialize(present=st.lists(hosts, max_size=3, unique_by=lambda host: host.name))
    def start(self, present: list[SidecarRecord]) -> None:
        self.open_session()
        self.start_epoch("r1", "n1")
        self.submit(Request(RaiseFeatureLevel(1, KNOWN_FEATURE_LEVEL)))
        if present:
            self.submit(Request(CreateNamespace(NAMESPACES[0])))
            self.submit(Request(CommitBatch(1, NAMESPACES[0], tuple(present))))

    @rule()
    def open_session(self) -> None:
        self.submit(Request(OpenSession()))
        self.next_sequence[self.first.replies[-1].number] = 1

    @rule(replica=st.sampled_from(("r1", "r2")), nonce=st.sampled_from(("n1", "n2", "n3")))
    def start_epoch(self, replica: str, nonce: str) -> None:
        self.submit(Request(StartEpoch(replica, nonce)))

    @rule(name=st.sampled_from(NAMESPACES), data=st.data())
    def create_namespace(self, name: str, data: Any) -> None:
        self.submit_in_session(CreateNamespace(name), data)

    @rule(name=st.sampled_from(NAMESPACES), data=st.data())
    def delete_namespace(self, name: str, data: Any) -> None:
        self.submit_in_session(DeleteNamespace(name), data)

    @rule(operator=st.sampled_from(OPERATORS), name=st.sampled_from(NAMESPACES), is_new=st.booleans(), data=st.data())
    def operator_request(self, *, operator: str, name: str, is_new: bool, data: Any) -> None:
        """Submit an operator request, whose id may have been used before."""
        self.operator_requests.append((operator, CreateNamespace(name) if is_new else DeleteNamespace(name)))
        self._submit_for_operator(self.operator_requests[-1], data)

    @precondition(lambda self: self.operator_requests)
    @rule(data=st.data())
    def operator_retry(self, data: Any) -> None:
        """Retry an operator request with a new session or sequence number, as after a leader change."""
        self._submit_for_operator(data.draw(st.sampled_from(self.operator_requests), label="retried"), data)

    def _submit_for_operator(self, operation: tuple[str, Command], data: Any) -> None:
        request_id, command = operation
        content = commands.encode_request(Request(command))
        self.submit_in_session(
            command, data, OperatorRequest(request_id, hashlib.blake2b(content, digest_size=16).digest())
        )

    @rule(
        name=st.sampled_from(NAMESPACES),
        upserts=st.lists(hosts, max_size=3, unique_by=lambda host: host.name),
        removed=st.sets(st.sampled_from(NAMES)),
        stale=st.sampled_from((0, 0, 0, 1)),
        older=st.sampled_from((0, 0, 1)),
        data=st.data(),
    )
    def batch(
        self, *, name: str, upserts: list[SidecarRecord], removed: set[str], stale: int, older: int, data: Any
    ) -> None:
        state = self.first.state
        present = state.namespaces[name].members if name in state.namespaces else {}
        removals = tuple(
            Removal(host, present[host].incarnation - older) for host in sorted(removed) if host in present
        )
        self.submit_in_session(CommitBatch(max(state.epoch - stale, 0), name, tuple(upserts), removals), data)

    @rule(name=st.sampled_from(NAMESPACES), data=st.data())
    def leave_and_rejoin(self, name: str, data: Any) -> None:
        """All members leave and rejoin in one batch, which changes their incarnations but not the table."""
        state = self.first.state
        members = list(state.namespaces[name].members.values()) if name in state.namespaces else []
        removals = tuple(Removal(member.name, member.incarnation) for member in members)
        self.submit_in_session(CommitBatch(state.epoch, name, tuple(member.host for member in members), removals), data)

    @rule(name=st.sampled_from(NAMESPACES), data=st.data())
    def empty(self, name: str, data: Any) -> None:
        """All members leave, so that the namespace can be deleted."""
        state = self.first.state
        members = state.namespaces[name].members.values() if name in state.namespaces else ()
        removals = tuple(Removal(member.name, member.incarnation) for member in members)
        self.submit_in_session(CommitBatch(state.epoch, name, (), removals), data)

    @rule(step=st.integers(-1, 3))
    def raise_generation(self, step: int) -> None:
        if self.model.generation + step >= 1:
            self.submit(Request(RaiseGeneration(self.model.generation + step)))

    @rule(source=st.sampled_from(("backup", "another")), step=st.integers(0, 2), ahead=st.integers(0, 5))
    def begin_restore(self, source: str, step: int, ahead: int) -> None:
        generation = max(1, self.model.generation + step)
        issued = self.model.incarnations_issued + ahead
        self.submit(Request(BeginRestore(source, generation, self.model.epoch + ahead, issued + 1)))

    @rule(source=st.sampled_from(("backup", "another")))
    def complete_restore(self, source: str) -> None:
        self.submit(Request(RecordBackup(len(self.log))))  # as a restore does
        self.submit(Request(CompleteRestore(source)))

    @precondition(lambda self: self.model.namespaces and not self.model.restoring)
    @rule()
    def move_cluster(self) -> None:
        """End the log, and transfer its state to a new replica group."""
        self.submit(Request(EndGroup("two", ("h:1",))))
        name, host = next(iter(self.model.namespaces)), SidecarRecord(NAMES[0], "late", TYPES)
        self.submit(Request(CommitBatch(self.model.epoch, name, (host,))))
        content = snapshot.encode_state(self.first.state)
        source = snapshot.digest(self.first.state)
        self.log, self.first, self.lagging = [], Replica(), Replica()
        for command in (
            StartEpoch("r3", "n1"),
            RaiseFeatureLevel(1, KNOWN_FEATURE_LEVEL),
            AwaitState("two"),
            TakeState(source, 0, 1, content),
        ):
            self.log.append(commands.encode_request(Request(command)))
        self.first.catch_up(self.log, len(self.log))
        self.model = self.model.make_successor(source, len(self.log))
        self.model.sessions_issued, self.next_sequence, self.session_requests = 0, {}, []
        self.open_session()

    @precondition(lambda self: self.session_requests)
    @rule(data=st.data())
    def repeat_request(self, data: Any) -> None:
        """Append an earlier entry again, as a retry or a deposed leader would."""
        request = data.draw(st.sampled_from(self.session_requests), label="repeated")
        self.submit(request)
        self.repeated += 1
        self.aim("repetitions", self.repeated)

    @rule(count=st.integers(1, 20))
    def lagging_replica_applies(self, count: int) -> None:
        self.lagging.catch_up(self.log, min(len(self.log), self.lagging.state.applied_index + count))

    @rule(lagging=st.booleans())
    def save_snapshot(self, lagging: bool) -> None:
        replica = self.lagging if lagging else self.first
        replica.saved = snapshot.encode_state(replica.state)

    @rule(lagging=st.booleans())
    def crash_and_restart(self, lagging: bool) -> None:
        replica = self.lagging if lagging else self.first
        before = replica.state
        replica.crash()
        if not lagging:
            replica.catch_up(self.log, before.applied_index)
            agree(
                "DurableMembership",
                "state digest after a restart",
                snapshot.digest(replica.state),
                snapshot.digest(before),
            )

    @rule()
    def install_snapshot(self) -> None:
        self.lagging.saved = snapshot.encode_state(self.first.state)
        self.lagging.replies = list(self.first.replies)
        self.lagging.crash()

    # -- invariants --------------------------------------------------------------------------------------

    @invariant()
    def linearizable_membership(self) -> None:
        """LinearizableMembership: the whole state matches the model after every entry."""
        state, model = self.first.state, self.model
        agree("GenerationExact", "generation", state.generation, model.generation)
        agree("LinearizableMembership", "epoch", state.epoch, model.epoch)
        agree("LinearizableMembership", "last_backup_ms", state.last_backup_ms, model.last_backup_ms)
        agree("LinearizableMembership", "next_incarnation", state.next_incarnation, model.incarnations_issued + 1)
        agree("LinearizableMembership", "namespaces", set(state.namespaces), set(model.namespaces))
        for name, expected in model.namespaces.items():
            namespace = state.namespaces[name]
            members, expected_members = members_of(namespace), members_of_model(expected)
            agree("LinearizableMembership", f"members of {name}", set(members), set(expected_members))
            for host, member in members.items():
                fields = ("record", "incarnation")
                agree_on_fields("LinearizableMembership", f"{name}/{host}", fields, member, expected_members[host])
            agree("GenerationExact", f"version of {name}", namespace.version.wire, wire(expected.version))
        assert IncarnationsUnique(model), f"an incarnation was issued twice: {model}"

    @invariant()
    def apply_once(self) -> None:
        """ApplyOnce: the sessions and cached responses match the model."""
        state = self.first.state
        agree("ApplyOnce", "sessions", set(state.sessions), set(self.model.sessions))
        for number, expected in self.model.sessions.items():
            replies = {key: (kept.code.value, kept.number) for key, kept in state.sessions[number].answers.items()}
            agree("ApplyOnce", f"cached (code, number) responses of session {number}", replies, expected.answers)
        operators = [(kept.request_id, (kept.answer.code.value, kept.answer.number)) for kept in state.operator_answers]
        agree(
            "ApplyOnce",
            "cached (code, number) responses to operators",
            operators,
            [(request_id, reply) for request_id, _, reply in self.model.operators],
        )
        self.aim("cached responses", sum(len(session.answers) for session in state.sessions.values()))

    @invariant()
    def generation_exact(self) -> None:
        """GenerationExact and TableAgreement, over all versions so far."""
        for name, namespace in self.first.state.namespaces.items():
            version = (namespace.version.generation, namespace.version.counter)
            table = frozenset(as_host(member.host) for member in namespace.members.values())
            known = self.history.setdefault(name, [])
            if not known or known[-1] != (version, table):
                known.append((version, table))
                if not GenerationExact(known):
                    text = f"the version of {name} decreased, skipped or was reused: {known[-1]} follows {known[-2]}"
                    raise PropertyViolation("GenerationExact", text)

    @invariant()
    def replica_agreement(self) -> None:
        """ReplicaAgreement: both replicas have the same state and responses."""
        lag = self.first.state.applied_index - self.lagging.state.applied_index
        if lag == 0:
            agree(
                "ReplicaAgreement",
                "state digest of the lagging replica",
                snapshot.digest(self.lagging.state),
                snapshot.digest(self.first.state),
            )
        agree(
            "ReplicaAgreement",
            "responses of the lagging replica",
            self.lagging.replies,
            self.first.replies[: len(self.lagging.replies)],
        )
        self.aim("entries that the lagging replica lacks", lag)

    def finish(self) -> None:
        """Check that the state can be rebuilt from the log alone, and from a snapshot alone."""
        fresh = Replica()
        fresh.catch_up(self.log, len(self.log))
        agree(
            "ReplicaAgreement",
            "state digest after replaying the log",
            snapshot.digest(fresh.state),
            snapshot.digest(self.first.state),
        )
        agree(
            "DurableMembership",
            "state restored from a snapshot",
            snapshot.decode_state(snapshot.encode_state(fresh.state)),
            fresh.state,
        )

    def teardown(self) -> None:
        try:
            super().teardown()
        finally:
            deleted_namespaces.NAMES_KEPT = self.names_kept
            for name, limit in self.limits.items():
                setattr(membership, name, limit)


TestMembership = MembershipMachine.TestCase
TestMembership.settings = settings(stateful_step_count=40)
