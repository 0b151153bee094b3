"""`callboard status`, `members` and `lookup`, and the admin client that all commands share."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

import click
from google.protobuf.message import Message
from rich.console import Console

from callboard.cli.printing import (
    build_facts_table,
    build_table,
    format_age,
    format_times,
    format_timestamp,
    print_reply,
    warn,
)
from callboard.cli.types import Addresses, DurationMs, Name, stack_decorators
from callboard.core.state.host_history import DEPARTURES_MAX, FLAPS
from callboard.core.state.versions import Version
from callboard.protos.convert import MESSAGE_BYTES_MAX
from callboard.protos.generated import admin_pb2
from callboard.server.admin.service import SERVICE
from callboard.server.hosts.history import list_recent_losses, was_replaced
from callboard.server.hosts.views import explain_fault
from callboard.transport import NO_REPLY, Channel, Code, ConnectFailure, Reason, StatusError
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import ANY_REPLICA, ServingIdentity
from callboard.transport.tls import CertificateReloader, ClientTlsFiles, check_certificate_dates
from callboard.util.addresses import NAMESPACE_VARIABLE, REPLICA_DEFAULT, REPLICAS_VARIABLE, add_advice
from callboard.util.futures import TimeLimit

_WAIT = DurationMs("1ms", "1h")

_NEEDS_LEADER = frozenset({Reason.NOT_LEADER, Reason.NO_LEADER})
"""Markers, shared with the server, of errors after which the request definitely had no effect."""

Reply = TypeVar("Reply")
ReplyMessage = TypeVar("ReplyMessage", bound=Message)
Call = Callable[[Channel], Awaitable[Reply]]
"""An admin RPC, ready to run on a channel."""


class RejectedError(click.ClickException):
    """The request was rejected (exit code 1)."""

    exit_code = 1


class UnknownError(click.ClickException):
    """No replica responded, or no quorum confirmed the response (exit code 3).

    Attributes:
        may_be_done: Whether a replica may have executed the request.
        reasons: The reason codes of the replicas; None for each that gave none.
    """

    exit_code = 3

    def __init__(self, message: str, *, may_be_done: bool = False, reasons: Collection[Reason | None] = ()) -> None:
        super().__init__(message)
        self.may_be_done = may_be_done
        self.reasons = reasons


def _warn_of_expiry(_context: click.Context, _option: click.Parameter, certificate: Path | None) -> Path | None:
    if certificate is not None:
        not_after_s, problems = check_certificate_dates(certificate, time.time())
        if not_after_s and problems:  # `open_channel` reports an unreadable file
            warn(f"certificate {certificate} {problems[0]}")
    return certificate


connection_options = stack_decorators(
    click.option(
        "--address",
        "addresses",
        type=Addresses(),
        default=REPLICA_DEFAULT,
        show_default=True,
        envvar=REPLICAS_VARIABLE,
        help="Replica addresses, tried in order.",
    ),
    *(
        click.option(
            f"--tls-{kind}-file",
            type=click.Path(path_type=Path),
            envvar=f"CALLBOARD_TLS_{kind.upper()}_FILE",
            callback=_warn_of_expiry if kind == "cert" else None,
            help=text,
        )
        for kind, text in (("ca", "CA bundle; enables TLS."), ("cert", "Client certificate."), ("key", "Client key."))
    ),
    click.option("--timeout", "timeout_ms", type=_WAIT, default="5s", show_default=True, help="Request timeout."),
)
"""Options shared by all commands that connect to replicas."""
namespace_option = click.option(
    "--namespace",
    default="default",
    envvar=NAMESPACE_VARIABLE,
    show_default=True,
    type=Name(),
    help="Namespace to act on.",
)
output_option = click.option(
    "-o", "--output", type=click.Choice(["table", "json"]), default="table", show_default=True, help="Output format."
)
query_options = stack_decorators(connection_options, output_option)
"""Connection options plus --output."""


def add_watch_option(function: Callable[..., None]) -> Callable[..., None]:
    """Add --watch, which repeats the command until Ctrl-C, even after errors."""

    @click.option("--watch", "watch_ms", type=_WAIT, help="Refresh at this interval until Ctrl-C.")
    @functools.wraps(function)
    def command(*, watch_ms: int | None, **options: Any) -> None:
        if watch_ms is None:
            function(**options)
            return
        try:
            while True:
                click.clear()  # does nothing in a pipe
                with contextlib.suppress(click.exceptions.Exit):
                    try:
                        function(**options)
                    except (RejectedError, UnknownError) as error:
                        error.show()
                time.sleep(watch_ms / 1000)
        except KeyboardInterrupt:
            click.get_current_context().exit(0)

    return command


def open_channel(address: str, options: dict[str, Any], expects: ServingIdentity = ANY_REPLICA) -> Channel:
    """Return a channel to a replica or host, using TLS if --tls-ca-file is set.

    Raises:
        click.UsageError: The TLS options are incomplete or their files are unusable.
    """
    if options["tls_ca_file"] is None:
        for name in ("tls_cert_file", "tls_key_file"):
            if options[name] is not None:
                raise click.UsageError(f"--{name.replace('_', '-')} has no effect without --tls-ca-file")
        return GrpcTransport().dial(address, message_bytes=MESSAGE_BYTES_MAX)
    try:
        files = ClientTlsFiles(options["tls_ca_file"], options["tls_cert_file"], options["tls_key_file"])
        certificates = CertificateReloader(files)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return GrpcTransport().dial(address, message_bytes=MESSAGE_BYTES_MAX, certificates=certificates, expects=expects)


def make_unary_call(
    method: str, request: Message, reply_class: type[ReplyMessage], options: dict[str, Any]
) -> Call[ReplyMessage]:
    """Build a unary admin call. A paginated member list is fetched in full."""

    async def call(channel: Channel) -> ReplyMessage:
        timeout_ms = options["timeout_ms"]
        reply, asked = reply_class(), request
        while True:
            response = await channel.unary(f"/{SERVICE}/{method}", asked.SerializeToString(), timeout_ms=timeout_ms)
            reply.MergeFromString(response)
            if not isinstance(reply, admin_pb2.ListMembersReply) or not reply.next:
                return reply
            asked = admin_pb2.ListMembersRequest.FromString(request.SerializeToString())
            asked.after, reply.next = reply.next, ""

    return call


def make_stream_call(method: str, requests: Sequence[Message], timeout_ms: int) -> Call[list[bytes]]:
    """Build a streaming admin call that returns the encoded replies."""

    async def call(channel: Channel) -> list[bytes]:
        stream, replies = channel.stream(f"/{SERVICE}/{method}"), []
        try:
            async with TimeLimit(timeout_ms / 1000):
                for request in requests:
                    await stream.write(request.SerializeToString())
                await stream.end_writing()
                while (reply := await stream.read()) is not None:
                    replies.append(reply)
        except TimeoutError:
            raise StatusError(Code.DEADLINE_EXCEEDED, f"no response within {timeout_ms / 1000:g} s") from None
        finally:
            stream.close()
        return replies

    return call


def retry_connect(call: Call[Reply], options: dict[str, Any]) -> Call[Reply]:
    """Return a call that retries the one-second connection attempt until --timeout is used up.

    Attempts are counted rather than timed because this process may itself be stalled. Retrying is safe even for writes,
    since nothing is sent without a connection.
    """

    async def retry(channel: Channel) -> Reply:
        for _ in range(math.ceil(options["timeout_ms"] / 1000) - 1):
            try:
                return await call(channel)
            except StatusError as error:
                if error.failure is not ConnectFailure.TIMEOUT:
                    raise
        return await call(channel)

    return retry


def call_cluster(call: Call[Reply], options: dict[str, Any], *, waits: bool = True) -> Reply:
    """Send a request to each replica in turn until one handles it, falling back to the leader that they report.

    A replica that does not accept a connection within a second may be frozen, so the others are tried first.

    Args:
        call: The request to send.
        options: The command's connection options.
        waits: Whether to retry slow replicas with the full timeout if all others fail.

    Returns:
        The first successful reply.

    Raises:
        RejectedError: A replica rejected the request.
        UnknownError: No replica responded, there is no quorum, or the request needs a leader and none was reached.
        click.UsageError: The TLS files are unusable.
    """
    problems: dict[str, list[str]] = {}  # error message -> addresses
    reasons: set[Reason | None] = set()
    may_be_done = False
    followers: list[str] = []
    slow: list[str] = []
    for number, address in enumerate(chain(options["addresses"], slow, _find_leader(followers, options))):
        is_first_try = number < len(options["addresses"])
        try:
            return _get_runner().run(
                _call_replica(address, call if is_first_try else retry_connect(call, options), options)
            )
        except StatusError as error:
            code, reason, text = error.code, error.status.reason, " ".join(error.text.split())
            if error.failure is ConnectFailure.TIMEOUT and is_first_try and waits:
                slow.append(address)
                continue
            if code is Code.UNIMPLEMENTED:
                text = "the server is not a callboard replica, or runs an older version"
            elif reason not in _NEEDS_LEADER and code not in NO_REPLY:
                raise RejectedError(f"{address}: {code}: {text}") from None
            elif not error.had_no_effect:
                may_be_done = True
            elif reason in _NEEDS_LEADER:
                followers.append(address)
            reasons.add(reason)
            problems.setdefault(add_advice(text), []).append(address)
    causes = "; ".join(f"{', '.join(addresses)}: {text}" for text, addresses in problems.items())
    if reasons <= _NEEDS_LEADER:
        advice = "Pass all replica addresses with --address"
        if reasons == {Reason.NO_LEADER}:
            advice = "Retry after the election; if no leader is elected, run `callboard doctor`"
        raise UnknownError(f"cannot reach the leader: {causes}. {advice}", reasons=reasons)
    if reasons == {Reason.MOVED}:
        raise UnknownError(f"{causes}. Pass the new addresses with --address", reasons=reasons)
    raise UnknownError(f"no replica is available: {causes}", may_be_done=may_be_done, reasons=reasons)


def _find_leader(followers: Sequence[str], options: dict[str, Any]) -> Iterator[str]:
    """Yield the leader address reported by the last follower, unless it was already tried.

    The replica at that address is verified first: from this machine, the address may reach a different cluster.
    """
    if not followers:
        return
    status = retry_connect(
        make_unary_call("Status", admin_pb2.StatusRequest(), admin_pb2.StatusReply, options), options
    )
    with contextlib.suppress(StatusError):
        named = _get_runner().run(_call_replica(followers[-1], status, options))
        if named.leader_address and named.leader_address not in options["addresses"]:
            found = _get_runner().run(_call_replica(named.leader_address, status, options))
            same_group = found.engine_details.get("cluster_id") == named.engine_details.get("cluster_id")
            if same_group and found.replica_id == named.leader:
                yield named.leader_address


def require_one_cluster(options: dict[str, Any], outcome: str = "nothing was changed") -> None:
    """Check that all addresses belong to the same cluster.

    Replicas that know no leader or do not respond within a second are ignored. A single address is not checked.

    Args:
        options: The command's connection options.
        outcome: Prefix for the error message.

    Raises:
        RejectedError: The replicas belong to different clusters.
        click.UsageError: The TLS files are unusable.
    """
    clusters: dict[str, list[str]] = {}
    status = make_unary_call(
        "Status", admin_pb2.StatusRequest(), admin_pb2.StatusReply, options | {"timeout_ms": 1_000}
    )
    for address in options["addresses"] if len(options["addresses"]) > 1 else ():
        with contextlib.suppress(StatusError):
            reply = _get_runner().run(_call_replica(address, status, options))
            if reply.leader:
                clusters.setdefault(reply.engine_details.get("cluster_id", ""), []).append(address)
    if len(clusters) > 1:
        found = "; ".join(f"{', '.join(addresses)} to {name}" for name, addresses in clusters.items())
        raise RejectedError(f"{outcome}: the replicas belong to different clusters: {found}")


def _get_runner() -> asyncio.Runner:
    """Return the event loop shared by the whole command; gRPC posts events to it even after a channel is closed."""
    context = click.get_current_context().find_root()
    if __name__ not in context.meta:
        context.meta[__name__] = context.with_resource(asyncio.Runner())
    runner: asyncio.Runner = context.meta[__name__]
    return runner


async def _call_replica(address: str, call: Call[Reply], options: dict[str, Any]) -> Reply:
    channel = open_channel(address, options)
    try:
        return await call(channel)
    finally:
        await channel.close()


def read_linearizable(
    method: str, request: Any, reply_class: type[ReplyMessage], options: dict[str, Any]
) -> tuple[ReplyMessage, str]:
    """Perform a linearizable read, falling back to a possibly stale read if there is no quorum.

    Returns:
        The reply and a staleness warning, which is empty if a quorum confirmed the read.

    Raises:
        RejectedError: A replica rejected the linearizable read.
        UnknownError: The fallback failed too.
    """
    request.linearizable = True
    try:
        return call_cluster(make_unary_call(method, request, reply_class, options), options), ""
    except UnknownError as error:
        unconfirmed = error.message
    request.linearizable = False
    try:
        reply = call_cluster(make_unary_call(method, request, reply_class, options), options)
    except RejectedError as error:
        raise UnknownError(f"{unconfirmed}. One replica's possibly stale response: {error.message}") from None
    return reply, f"not confirmed by a quorum and may be stale: {unconfirmed}"


def print_read_result(reply: Message, unconfirmed: str, output: str, show: Callable[[Console], None]) -> None:
    """Print the result of `read_linearizable`. If it is unconfirmed, warn and exit with code 3."""
    if unconfirmed:
        warn(unconfirmed)
    print_reply(reply, output, show)
    if unconfirmed:
        click.get_current_context().exit(UnknownError.exit_code)


@click.command()
@add_watch_option
@query_options
def status(output: str, **options: Any) -> None:
    """Show a replica's role, leader, engine and namespaces."""
    request = admin_pb2.StatusRequest(health=True)
    reply, unconfirmed = read_linearizable("Status", request, admin_pb2.StatusReply, options)
    for certificate in reply.health.certificates:
        for problem in certificate.problems:
            warn(f"the certificate {certificate.file} for {certificate.use} {problem}")

    def show(console: Console) -> None:
        role = "leader" if reply.leading else "elected, not leading yet" if reply.elected else "follower"
        facts = {
            "role": role,
            "leader": reply.leader or "none known",
            "engine": f"{reply.engine} ({'durable' if reply.durable else 'NOT durable'})",
            "identity": reply.identity or "-",
            "term, epoch, generation": f"{reply.term}, {reply.epoch}, {reply.generation}",
            "applied, committed": f"{reply.applied_index}, {reply.commit_index}",
            "peers connected": ", ".join(reply.peers_connected) or "none",
            "state digest": reply.state_digest,
            "version": f"callboard {reply.callboard_version}, feature level {reply.feature_level}",
            "last backup": format_timestamp(reply.last_backup_ms) if reply.last_backup_ms else "none",
        }
        for peer in reply.health.peers:
            if peer.last_error and not peer.connected:
                facts[f"no link to {peer.replica_id}"] = peer.last_error
        if reply.restore_awaited:
            facts["not accepting hosts"] = reply.restore_awaited
        console.print(build_facts_table("replica", reply.replica_id, facts))
        if reply.namespaces:
            console.print(
                "", build_table([_format_namespace(item, leads=reply.leading) for item in reply.namespaces]), sep="\n"
            )

    print_read_result(reply, unconfirmed, output, show)


def _format_namespace(item: admin_pb2.NamespaceStatus, *, leads: bool) -> dict[str, str]:
    return {
        "namespace": item.name,
        "policy": item.policy,
        "version": str(Version.from_wire(item.version)),
        "members": str(item.members),
        "types": str(item.actor_types),
        "streams": str(item.streams) if leads else "",
        "round": item.round,
        "waiting for": ", ".join(item.waiting_for),
    }


@click.command()
@click.option("--namespace", default="", help="Show only this namespace.")
@add_watch_option
@query_options
def members(output: str, namespace: str, **options: Any) -> None:
    """List hosts, including those lost in the last day."""
    request = admin_pb2.ListMembersRequest(namespace=namespace)
    reply, unconfirmed = read_linearizable("ListMembers", request, admin_pb2.ListMembersReply, options)
    for address in options["addresses"][1:]:
        if not reply.leading and not unconfirmed:
            with contextlib.suppress(RejectedError, UnknownError):
                call = make_unary_call("ListMembers", request, admin_pb2.ListMembersReply, options)
                reply = call_cluster(call, options | {"addresses": [address]}, waits=False)

    def show(console: Console) -> None:
        # Hosts' names and addresses are copied from here, and must not wrap at 80 columns without need.
        shows_namespace = any(each.namespace != (namespace or "default") for each in reply.members)
        rows = [_format_row(each, shows_namespace=shows_namespace) for each in reply.members]
        console.print(build_table(rows) if rows else "no hosts are registered")
        if reply.members and not reply.leading:
            console.print(f"Response from follower {reply.replica_id}: only the leader knows which hosts are silent.")
        for line in filter(None, map(_format_losses, reply.departed)):
            console.print(line)
        for each in reply.members:
            if fault := explain_fault(each):
                console.print(f"{each.namespace}/{each.name} is {fault}")
        for each in reply.marked:
            marks = [name for name in ("cordoned", "draining", "weight") if getattr(each, name)]
            console.print(f"marked, but not a member of namespace {each.namespace}: {each.name} ({', '.join(marks)})")

    print_read_result(reply, unconfirmed, output, show)


def _format_losses(host: admin_pb2.HostDepartures) -> str:
    """Summarize a host's losses in the last day. Return an empty string if it only left gracefully."""
    lost = [each for each in host.departures if each.is_loss]
    if not lost:
        return ""
    now = "has vanished" if host.has_vanished else "is back" if host.is_member else "is gone"
    now = "was replaced" if was_replaced(host) else now
    now = "is flapping" if len(list_recent_losses(host)) >= FLAPS else now
    count = ("at least " if len(host.departures) == DEPARTURES_MAX else "") + format_times(len(lost))
    return (
        f"{host.namespace}/{host.name} {now}: lost {count}, last {format_age(lost[-1].ago_s)}, when {lost[-1].reason}"
    )


def _format_row(member: admin_pb2.Member, *, shows_namespace: bool) -> dict[str, str]:
    marks = [name for name in ("cordoned", "draining") if getattr(member, name)]
    if member.weight != member.host.weight:
        marks.append(f"weight {member.weight}")
    return {
        "namespace": member.namespace if shows_namespace else "",
        "host": member.name,
        "address": member.host.address,
        "pid": str(member.host.process_id or ""),
        "joined": format_age(member.joined_ago_s) if member.HasField("joined_ago_s") else "",
        "app id": member.app_id,
        "types": ", ".join(member.host.actor_types),
        "stream": member.state,
        "slots": str(member.slots) if member.host.address else "",
        "marks": ", ".join(marks),
    }


@click.command()
@click.argument("actor_type", metavar="TYPE", type=Name())
@click.argument("actor_id", metavar="ID", type=Name())
@namespace_option
@query_options
def lookup(output: str, actor_type: str, actor_id: str, namespace: str, **options: Any) -> None:
    """Show which host owns the actor or key ID of type TYPE."""
    request = admin_pb2.LookupRequest(namespace=namespace, actor_type=actor_type, actor_id=actor_id)
    reply, unconfirmed = read_linearizable("Lookup", request, admin_pb2.LookupReply, options)
    if reply.incarnation and not unconfirmed:
        request.count_keys = True
        with contextlib.suppress(UnknownError):  # a follower's reply suffices if the leader is unreachable
            reply = call_cluster(
                make_unary_call("Lookup", request, admin_pb2.LookupReply, options), options, waits=False
            )

    def show(console: Console) -> None:
        granted = "yes" if reply.granted else "not yet: see callboard handoff"
        granted = "-" if not reply.incarnation else "not known" if unconfirmed else granted
        row = {
            "owned key" if reply.HasField("keys") else "actor": f"{actor_type}/{actor_id}",
            "host": reply.host,
            "app id": reply.app_id,
            "table version": str(Version.from_wire(reply.version)),
            "slot granted": granted,
        }
        console.print(build_table([row]))
        if reply.HasField("keys"):
            counts = f"{reply.keys.running} running, {reply.keys.waiting} waiting to start"
            console.print(f"Keys of this type at the host's last report: {counts}")

    print_read_result(reply, unconfirmed, output, show)
