"""Mutating admin handlers, which run on the leader and commit through the log.

Results are replicated with their request IDs, so a retry gets the original response from any leader. Responses to no-op
requests are only cached in the leader's memory, for the current epoch.
"""

import asyncio
import hashlib
import math
import re
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from attrs import evolve
from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from callboard.consensus.interface import Engine, NotApplied, ProposalError, ReadFailed
from callboard.core.durations import format_duration_ms
from callboard.core.state.commands import (
    Command,
    CommitHostBatch,
    ConfigureNamespace,
    CreateHostNamespace,
    CreateNamespace,
    DeleteNamespace,
    EndGroup,
    OperatorRequest,
    RecordBackup,
    Removal,
    SwapSlots,
    TakeStore,
)
from callboard.core.state.host_history import find_recent_loss
from callboard.core.state.membership import (
    REQUEST_DIGEST_BYTES,
    REQUEST_ID_LENGTH_MAX,
    describe_reused_request_id,
    find_operator_result,
)
from callboard.core.state.records import CommandResult, ResultCode
from callboard.core.state.shards import find_count_problem
from callboard.core.state.slot_records import LEASE_MS_MAX, SLOT_BITS_DEFAULT, Balance, HostMark, HostNamespace
from callboard.core.state.versions import Policy
from callboard.protos.convert import DURATION_MS_MAX
from callboard.protos.generated import admin_pb2
from callboard.server.group import GroupView
from callboard.server.hosts.views import explain_no_host_namespace, find_type_problem
from callboard.server.leader.epoch import LeaderEpoch, NamespaceRejectedError
from callboard.server.leader.manager import EpochManager
from callboard.server.logs import get_logger
from callboard.server.settings import READ_BARRIER_TIMEOUT_MS, ServerSettings
from callboard.system import Clock
from callboard.transport import Code, Reason, Status, StatusError
from callboard.transport.identity import Identity, OperatorIdentity
from callboard.util.addresses import parse_host_port
from callboard.util.text import format_command

log = get_logger(__name__)


RESULTS_KEPT = 1024
"""Size of the in-memory response cache."""


def make_not_leader_error(leader: str | None, what: str) -> StatusError:
    """Build the error that a follower returns for the leader-only action `what`."""
    text = f"only the leader can {what}; the leader is {leader or 'unknown'}"
    return Status(Code.FAILED_PRECONDITION, text, Reason.NOT_LEADER if leader else Reason.NO_LEADER).error()


def identify_operator(peer: Identity | None) -> str:
    """Return the operator's name for the audit log."""
    return peer.name if isinstance(peer, OperatorIdentity) else "(no certificate)"


def log_change(operator: str, request: Message, reply: str = "") -> None:
    """Write an audit log entry, omitting binary fields such as tickets and file contents."""
    given = {field.name: value for field, value in request.ListFields() if not isinstance(value, bytes)}
    fields = MessageToString(type(request)(**given), as_one_line=True)
    name = type(request).__name__
    log.info("operator's change", operator=operator, request=name, fields=fields, reply=reply or "done")


async def run_logged(operator: str, change: Callable[[Any], Awaitable[Message]], request: Message) -> Message:
    """Run an operator's change, and audit it unless it was definitely rejected."""
    try:
        reply = await change(request)
    except asyncio.CancelledError:
        log_change(operator, request, "cancelled by the caller; the change may still be applied")
        raise
    except StatusError as error:
        if error.code is Code.UNAVAILABLE and not error.had_no_effect:
            log_change(operator, request, error.text)
        raise
    log_change(operator, request, reply.text if isinstance(reply, admin_pb2.ChangeReply) else "")
    return reply


STATUS_OF = {
    ResultCode.NOT_FOUND: Code.NOT_FOUND,
    ResultCode.CONFLICT: Code.FAILED_PRECONDITION,
    ResultCode.UNSUPPORTED: Code.FAILED_PRECONDITION,
    ResultCode.LIMIT: Code.RESOURCE_EXHAUSTED,
    ResultCode.INVALID: Code.INVALID_ARGUMENT,
    ResultCode.STALE_EPOCH: Code.UNAVAILABLE,
}


type CommandFactory = Callable[[LeaderEpoch], Command | admin_pb2.ChangeReply]
"""Builds the command to propose, or the response if the request is a no-op."""


class AdminMutations:
    """Implements the mutating methods of callboard.admin.v1.Admin. Handlers raise StatusError on failure."""

    def __init__(
        self, group: GroupView, epochs: EpochManager, engine: Engine, settings: ServerSettings, clock: Clock
    ) -> None:
        self._group = group
        self._epochs = epochs
        self._engine = engine
        self._settings = settings
        self._clock = clock
        self._replies: OrderedDict[tuple[int, str], tuple[OperatorRequest, admin_pb2.ChangeReply]] = OrderedDict()
        self._lock = asyncio.Lock()

    async def create_namespace(self, request: admin_pb2.CreateNamespaceRequest) -> admin_pb2.ChangeReply:
        """Create a namespace. Its policy and slot or shard count cannot be changed later."""

        def command(leader_epoch: LeaderEpoch) -> Command:
            try:
                policy = Policy(request.policy)
            except ValueError:
                choices = ", ".join(policy.value for policy in Policy)
                raise ValueError(f"policy {request.policy!r} is not one of {choices}") from None
            # The name appears in SPIFFE IDs and command lines. The core checks its length.
            if not re.fullmatch(r"[^\s/\x00-\x1f\x7f]*", request.name):
                raise ValueError(f"namespace name {request.name!r} has spaces, slashes or control characters")
            if request.shards and (problem := find_count_problem(request.shards, policy)):
                raise ValueError(f"namespace {request.name}: {problem}")
            if request.shards and request.slot_bits:
                raise ValueError(f"namespace {request.name}: shards and slot_bits are both given; specify only one")
            if policy is Policy.BARRIER:
                if request.slot_bits or any(value for _, value in request.settings.ListFields()):
                    raise ValueError(f"namespace {request.name}: policy barrier has no slot or timing settings")
                return CreateNamespace(request.name)
            existing = self._group.state.host_namespaces.get(request.name)
            if existing is not None:
                _reject_other_settings(existing, request)
            times = {each.name: value for each, value in request.settings.ListFields()}
            defaults = leader_epoch.shard_settings if request.shards else self._settings.host_service.handoff
            settings = evolve(defaults, **times)
            problem = settings.find_problem(policy)
            if problem is not None:
                raise ValueError(f"namespace {request.name}: {problem}")
            if request.shards:
                return leader_epoch.build_shard_namespace(request.name, request.shards, settings)
            return CreateHostNamespace(request.name, policy, request.slot_bits or SLOT_BITS_DEFAULT, settings)

        return await self._change(request, command)

    async def configure_namespace(self, request: admin_pb2.ConfigureNamespaceRequest) -> admin_pb2.ChangeReply:
        """Change the settings of a host namespace while it serves."""

        def command(_: LeaderEpoch) -> Command:
            _reject_overflow(self._get_namespace(request.namespace), request)
            if request.balance not in {"", *Balance}:
                raise ValueError(f"balance {request.balance!r} is not one of {', '.join(Balance)}")
            balance = Balance(request.balance) if request.balance else None
            return ConfigureNamespace(request.namespace, request.lease_ms, balance)

        return await self._change(request, command)

    async def delete_namespace(self, request: admin_pb2.DeleteNamespaceRequest) -> admin_pb2.ChangeReply:
        """Delete an empty namespace."""

        def command(leader_epoch: LeaderEpoch) -> Command | admin_pb2.ChangeReply:
            state = self._group.state
            known = request.name in state.namespaces or request.name in state.host_namespaces
            if not known and request.name in state.deleted:
                return admin_pb2.ChangeReply(text=f"namespace {request.name} was already deleted")
            runner = leader_epoch.leader_runners.get(request.name)
            # `apply` rejects this too, but it has no clock, and its texts are replicated and so cannot change.
            if runner and not state.host_namespaces[request.name].members and (wait_ms := runner.lease_wait_ms()):
                raise StatusError(Code.FAILED_PRECONDITION, _explain_lease_wait(request.name, wait_ms))
            return DeleteNamespace(request.name)

        return await self._change(request, command)

    async def take_store(self, request: admin_pb2.TakeStoreRequest) -> admin_pb2.ChangeReply:
        """Let a namespace take its state store back from another placement cluster."""

        def command(_: LeaderEpoch) -> Command:
            namespace = self._group.state.host_namespaces.get(request.namespace)
            if namespace is not None and namespace.shards:
                raise ValueError(f"namespace {request.namespace} has shards, and therefore no state store")
            return TakeStore(request.namespace, self._clock.wall_ms() // 1000)

        return await self._change(request, command)

    async def record_backup(self, request: admin_pb2.RecordBackupRequest) -> admin_pb2.ChangeReply:
        """Record a backup's time, capped at now so that a future timestamp cannot silence the backup alert."""
        made_ms = min(request.made_ms, self._clock.wall_ms())
        return await self._change(request, lambda _: RecordBackup(made_ms))

    async def mark_host(self, request: admin_pb2.MarkHostRequest) -> admin_pb2.ChangeReply:
        """Cordon, drain or reweight a named host (even a non-member), or all members with given labels.

        All hosts are marked in one table update, so that slots do not move between them.

        Returns:
            The outcome of the change.
        """

        def command(leader_epoch: LeaderEpoch) -> Command:
            namespace = self._get_namespace(request.namespace)
            names = _select_by_labels(namespace, request) if request.labels else (request.host,)
            marks = tuple(_update_mark(namespace.marks.get(name, HostMark(name)), request) for name in names)
            now_s = self._clock.wall_ms() // 1000  # the slots that move are recorded, and lent from then on
            return CommitHostBatch(leader_epoch.number, request.namespace, marks=marks, at_s=now_s)

        return await self._change(request, command)

    async def remove_host(self, request: admin_pb2.RemoveHostRequest) -> admin_pb2.ChangeReply:
        """Remove a host's current incarnation, or acknowledge that it was lost."""

        def command(leader_epoch: LeaderEpoch) -> Command | admin_pb2.ChangeReply:
            namespace, now_s = self._get_namespace(request.namespace), leader_epoch.clock.wall_ms() // 1000
            member = namespace.members.get(request.host) or find_recent_loss(namespace, request.host, now_s)
            if member is None:
                return admin_pb2.ChangeReply(text=f"host {request.host} is not a member")
            removals = (Removal(request.host, member.incarnation),)
            return CommitHostBatch(
                leader_epoch.number, request.namespace, removals=removals, reason="operator", at_s=now_s
            )

        return await self._change(request, command)

    async def move_actor(self, request: admin_pb2.MoveActorRequest) -> admin_pb2.ChangeReply:
        """Swap an actor's slot for the coldest slot of another host."""

        def command(leader_epoch: LeaderEpoch) -> Command | admin_pb2.ChangeReply:
            namespace = self._get_namespace(request.namespace)
            if (runner := leader_epoch.leader_runners.get(request.namespace)) is None:
                raise ReadFailed("this replica no longer leads")
            if problem := find_type_problem(request.namespace, namespace, request.actor_type):
                raise LookupError(problem)
            swap = runner.balancer.plan_move(request.actor_type, request.actor_id, request.host, runner.leases())
            if swap is None:
                moved = f"{request.actor_type}{' ' if namespace.shards else '/'}{request.actor_id}"
                return admin_pb2.ChangeReply(text=f"{moved} is already on {request.host}")
            return SwapSlots(request.namespace, namespace.version.wire, (swap,), self._clock.wall_ms() // 1000)

        return await self._change(request, command)

    async def end_group(self, successor: str, addresses: tuple[str, ...]) -> None:
        """Permanently retire this group and redirect hosts to `successor` at `addresses`, or raise StatusError."""
        leader_epoch = self._epochs.current
        if leader_epoch is None:
            raise make_not_leader_error(self._group.leader_id(), "end its group")
        try:
            for address in addresses:  # one invalid address would make hosts ignore the redirect
                parse_host_port(address)
        except ValueError as error:
            raise StatusError(Code.INVALID_ARGUMENT, f"successor_addresses: {error}") from None
        try:
            result, _ = await leader_epoch.proposer.propose_at(EndGroup(successor, addresses))
        except ProposalError as error:
            raise StatusError(Code.UNAVAILABLE, f"{error}; it is safe to retry") from None
        if not result.succeeded:
            raise StatusError(STATUS_OF.get(result.code, Code.UNAVAILABLE), result.detail)

    def _get_namespace(self, name: str) -> HostNamespace:
        namespace = self._group.state.host_namespaces.get(name)
        if namespace is None:
            raise LookupError(explain_no_host_namespace(self._group.state, name))
        return namespace

    async def _change(self, request: Any, make_command: CommandFactory) -> admin_pb2.ChangeReply:
        leader_epoch = self._epochs.current
        if leader_epoch is None:
            raise make_not_leader_error(self._group.leader_id(), "change this")
        if rejection := self._group.check_open():
            raise evolve(rejection, text=f"nothing was changed: {rejection.text}").error()
        if len(request.request_id) > REQUEST_ID_LENGTH_MAX:
            text = f"request_id has {len(request.request_id)} characters; the limit is {REQUEST_ID_LENGTH_MAX}"
            raise StatusError(Code.INVALID_ARGUMENT, text)
        # Serialize changes, since each reads the marks and the response cache before updating them.
        async with self._lock:
            return await self._change_locked(request, leader_epoch, make_command)

    async def _change_locked(
        self, request: Any, leader_epoch: LeaderEpoch, make_command: CommandFactory
    ) -> admin_pb2.ChangeReply:
        operator_request = _identify_request(request)
        if operator_request is not None:
            known = self._find_reply(leader_epoch, operator_request.request_id)
            if known is not None:
                if known[0] != operator_request:
                    raise StatusError(Code.INVALID_ARGUMENT, describe_reused_request_id(operator_request.request_id))
                return known[1]
        is_first_use = isinstance(request, admin_pb2.CreateNamespaceRequest)
        reply = await self._execute(leader_epoch, make_command, operator_request, may_be_first_use=is_first_use)
        if operator_request is not None and self._find_logged_reply(operator_request.request_id) is None:
            self._replies[leader_epoch.number, operator_request.request_id] = (operator_request, reply)
            while len(self._replies) > RESULTS_KEPT:
                self._replies.popitem(last=False)
        return reply

    def _find_reply(
        self, leader_epoch: LeaderEpoch, request_id: str
    ) -> tuple[OperatorRequest, admin_pb2.ChangeReply] | None:
        """Return the original request with this ID and its response, if known."""
        return self._find_logged_reply(request_id) or self._replies.get((leader_epoch.number, request_id))

    def _find_logged_reply(self, request_id: str) -> tuple[OperatorRequest, admin_pb2.ChangeReply] | None:
        kept = find_operator_result(self._group.state, request_id)
        return (
            None if kept is None else (OperatorRequest(request_id, kept.digest), _build_reply(kept.answer, kept.index))
        )

    async def _execute(
        self,
        leader_epoch: LeaderEpoch,
        make_command: CommandFactory,
        operator_request: OperatorRequest | None,
        *,
        may_be_first_use: bool,
    ) -> admin_pb2.ChangeReply:
        try:
            if may_be_first_use:  # before the command is built, because that depends on the feature level
                await leader_epoch.prepare_first_use()
            command = await self._build_command(leader_epoch, make_command)
            if isinstance(command, admin_pb2.ChangeReply):
                return command
            result, index = await leader_epoch.proposer.propose_at(command, operator_request)
        except LookupError as error:
            raise StatusError(Code.NOT_FOUND, str(error.args[0])) from None
        except ValueError as error:
            raise StatusError(Code.INVALID_ARGUMENT, str(error)) from None
        except NamespaceRejectedError as error:
            raise StatusError(Code.FAILED_PRECONDITION, str(error)) from None
        except (NotApplied, ReadFailed) as error:
            raise Status(Code.UNAVAILABLE, f"nothing was changed: {error}", Reason.NOT_APPLIED).error() from None
        except ProposalError as error:
            raise StatusError(Code.UNAVAILABLE, f"the outcome is unknown: {error}; it is safe to retry") from None
        if not result.succeeded:
            raise StatusError(STATUS_OF.get(result.code, Code.UNKNOWN), result.detail)
        known = self._find_logged_reply(operator_request.request_id) if operator_request is not None else None
        return known[1] if known is not None else _build_reply(result, index)

    async def _build_command(
        self, leader_epoch: LeaderEpoch, make_command: CommandFactory
    ) -> Command | admin_pb2.ChangeReply:
        """Build the command for a request.

        No-op and not-found outcomes are rechecked after a read barrier, since this replica may be a stale leader.

        Returns:
            The command to propose, or the response to a no-op.

        Raises:
            LookupError: The request's target does not exist.
            ValueError: The request is invalid.
            ReadFailed: No quorum confirmed the outcome.
        """
        with suppress(LookupError):
            command = make_command(leader_epoch)
            if not isinstance(command, admin_pb2.ChangeReply):
                return command
        await self._engine.read_barrier(timeout_ms=READ_BARRIER_TIMEOUT_MS)
        return make_command(leader_epoch)


def _identify_request(request: Any) -> OperatorRequest | None:
    """Return the request's ID and digest for deduplication, or None if it has no ID."""
    if not request.request_id:
        return None
    content = type(request).__name__.encode() + b"\0" + request.SerializeToString(deterministic=True)
    return OperatorRequest(request.request_id, hashlib.blake2b(content, digest_size=REQUEST_DIGEST_BYTES).digest())


def _build_reply(result: CommandResult, index: int) -> admin_pb2.ChangeReply:
    return admin_pb2.ChangeReply(
        changed=result.code is ResultCode.OK or bool(result.detail),
        version=result.number,
        text=result.detail,
        applied_index=index,
    )


def _reject_other_settings(existing: HostNamespace, request: admin_pb2.CreateNamespaceRequest) -> None:
    """Raise ValueError if the request conflicts with the existing namespace's settings."""
    if existing.shards != request.shards:
        has, wanted = (f"{count} shards" if count else "actors" for count in (existing.shards, request.shards))
        raise ValueError(f"namespace {request.name} exists with {has}, which cannot change to {wanted}")
    pairs = {
        field.name: (getattr(existing.settings, field.name), value) for field, value in request.settings.ListFields()
    }
    pairs["slot_bits"] = (existing.slot_bits, request.slot_bits)
    for name, (present, value) in pairs.items():
        if name == "lease_ms" and value > present and existing.policy is Policy.EXCLUSIVE:
            command = format_command("callboard namespace set", request.name, lease=format_duration_ms(value))
            raise ValueError(f"namespace {request.name} exists with lease_ms {present}. To lengthen it, run: {command}")
        if value and value != present:
            raise ValueError(f"namespace {request.name} exists with {name} {present}, which cannot change to {value}")


def _reject_overflow(namespace: HostNamespace, request: admin_pb2.ConfigureNamespaceRequest) -> None:
    """Raise ValueError if a longer lease would raise the failure timeout above what a message can hold."""
    if namespace.policy is Policy.EXCLUSIVE and namespace.settings.lease_ms < request.lease_ms <= LEASE_MS_MAX:
        timeout_ms = namespace.settings.lengthen(request.lease_ms).failure_timeout_ms
        if timeout_ms > DURATION_MS_MAX:
            raise ValueError(
                f"namespace {request.namespace}: lease {request.lease_ms} ms would raise the failure timeout to "
                f"{timeout_ms} ms; the limit is {DURATION_MS_MAX} ms"
            )


def _explain_lease_wait(name: str, wait_ms: int) -> str:
    """Say how long a namespace cannot be deleted, rounded up to seconds or, for a long wait, to minutes."""
    unit_ms = 1000 if wait_ms <= 120_000 else 60_000
    wait = format_duration_ms(math.ceil(wait_ms / unit_ms) * unit_ms)
    return (
        f"namespace {name} is waiting for removed hosts' leases to expire: try again in {wait}. "
        "A change of leader restarts this wait"
    )


def _select_by_labels(namespace: HostNamespace, request: admin_pb2.MarkHostRequest) -> tuple[str, ...]:
    """Return the names of members that have all requested labels, or raise LookupError if none do."""
    if request.host:
        raise ValueError(f"host {request.host} and labels are both given; specify only one")
    wanted = set(request.labels.items())
    names = tuple(name for name, member in namespace.members.items() if wanted <= set(member.host.labels))
    if not names:
        text = ", ".join(f"{key}={value}" for key, value in sorted(wanted))
        raise LookupError(f"no member of namespace {request.namespace} has labels {text}")
    return names


def _update_mark(mark: HostMark, request: admin_pb2.MarkHostRequest) -> HostMark:
    """Return the mark with the requested changes applied."""
    if request.HasField("cordoned"):
        mark = evolve(mark, cordoned=request.cordoned)
    if request.HasField("draining"):
        mark = evolve(mark, draining=request.draining)
    if request.HasField("weight"):
        mark = evolve(mark, weight=request.weight or None)
    return mark
