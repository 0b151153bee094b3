"""`callboard status`, `members` and `lookup`; and how every command sends requests to replicas."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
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
from callboard.server.admin.changes import LEADER_NOT_KNOWN, NOTHING_CHANGED, ONLY_THE_LEADER
from callboard.server.admin.service import SERVICE
from callboard.server.hosts.history import list_recent_losses
from callboard.server.hosts.views import explain_fault
from callboard.transport import NO_REPLY, Channel, Code, ConnectFailure, StatusError
from callboard.transport.grpc_transport import NO_CONNECTION, GrpcTransport
from callboard.transport.identity import ANY_REPLICA, ServingIdentity
from callboard.transport.tls import CertificateReloader, ClientTlsFiles
from callboard.util.addresses import REPLICA_DEFAULT, REPLICAS_VARIABLE, add_advice, parse_redirect
from callboard.util.futures import TimeLimit

_WAIT = DurationMs("1ms", "1h")

_NOT_DONE = (ONLY_THE_LEADER, NOTHING_CHANGED)
"""An error with one of these texts means that surely nothing was changed."""

Reply = TypeVar("Reply")
ReplyMessage = TypeVar("ReplyMessage", bound=Message)
Call = Callable[[Channel], Awaitable[Reply]]
"""A call of the admin service over a channel."""


class RejectedError(click.ClickException):
    """A replica refused the request. Exit code 1."""

    exit_code = 1


class UnknownError(click.ClickException):
    """No replica could answer, or no quorum confirmed the answer. Exit code 3 (2 is for wrong usage).

    `may_be_done`: a replica may have carried out the request.
    """

    exit_code = 3

    def __init__(self, message: str, *, may_be_done: bool = False) -> None:
        super().__init__(message)
        self.may_be_done = may_be_done


connection_options = stack_decorators(
    click.option(
        "--address",
        "addresses",
        type=Addresses(),
        default=REPLICA_DEFAULT,
        show_default=True,
        envvar=REPLICAS_VARIABLE,
        help="Replicas to ask, in this order, until one can answer.",
    ),
    *(
        click.option(
            f"--tls-{kind}-file",
            type=click.Path(path_type=Path),
            envvar=f"CALLBOARD_TLS_{kind.upper()}_FILE",
            help=text,
        )
        for kind, text in (("ca", "Authorities; turns TLS on."), ("cert", "Client certificate."), ("key", "Its key."))
    ),
    click.option(
        "--timeout", "timeout_ms", type=_WAIT, default="5s", show_default=True, help="How long to wait for an answer."
    ),
)
"""Options of all commands that ask replicas."""
output_option = click.option("-o", "--output", type=click.Choice(["table", "json"]), default="table", show_default=True)
query_options = stack_decorators(connection_options, output_option)
"""Options of commands that print tables or JSON."""


def add_watch_option(function: Callable[..., None]) -> Callable[..., None]:
    """Add --watch, which repeats the command until Ctrl-C, also after errors."""

    @click.option("--watch", "watch_ms", type=_WAIT, help="Ask again after this time, until Ctrl-C.")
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
    """A channel to a replica or host, with TLS if the options name files. Raises click.UsageError."""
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
    """Return the call of a method with one request and one reply. A list of members may take several calls."""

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
    """Return the call of a method with a stream of requests and replies. The replies come as bytes."""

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
            raise StatusError(Code.DEADLINE_EXCEEDED, f"no answer within {timeout_ms / 1000:g} s") from None
        finally:
            stream.close()
        return replies

    return call


def retry_connect(call: Call[Reply], options: dict[str, Any]) -> Call[Reply]:
    """Return a call that waits for its connection as long as --timeout says, and not only one second.

    The call has one attempt for each second. Attempts are counted and not timed, since this process may stand still
    too. An attempt without a connection has sent nothing, so that changes may be repeated too.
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
    """Send a request to one replica after the other, until one can answer it; last to the leader that they name.

    A replica that accepts no connection within a second may be frozen, so the others are asked first. It may also be
    busy: if they cannot answer, and if `waits`, it is asked again `retry_connect`.

    Raises:
        RejectedError: a replica refused the request.
        UnknownError: no replica answered, has a quorum, or leads if only the leader can answer.
        click.UsageError: files of TLS cannot be read.
    """
    problems: dict[str, list[str]] = {}  # with the addresses that have each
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
            code, text = error.code, " ".join(error.text.split())
            if text == NO_CONNECTION and is_first_try and waits:
                slow.append(address)
                continue
            if code is Code.UNIMPLEMENTED:
                text = "another service than a replica's answers there, or an older version"
            elif ONLY_THE_LEADER not in text and code not in NO_REPLY:
                raise RejectedError(f"{address}: {code}: {text}") from None
            elif error.sent and not any(words in text for words in _NOT_DONE):
                may_be_done = True
            elif ONLY_THE_LEADER in text:
                followers.append(address)
            problems.setdefault(add_advice(text), []).append(address)
    causes = "; ".join(f"{', '.join(addresses)}: {text}" for text, addresses in problems.items())
    if all(ONLY_THE_LEADER in text for text in problems):
        advice = "Give the addresses of all replicas with --address"
        if all(text.endswith(LEADER_NOT_KNOWN) for text in problems):
            advice = "Repeat the command after an election; if none succeeds, `callboard doctor` says why"
        raise UnknownError(f"the leader was not reached: {causes}. {advice}")
    if all(parse_redirect(text) for text in problems):
        raise UnknownError(f"{causes}. Give the new addresses with --address", may_be_done=may_be_done)
    raise UnknownError(f"no replica could answer: {causes}", may_be_done=may_be_done)


def _find_leader(followers: Sequence[str], options: dict[str, Any]) -> Iterator[str]:
    """Yield the address of the leader that the last of the followers names, if it was not asked yet. The replica there
    has to lead the same group: from this computer, the address may lead to another cluster."""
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
    """Raise RejectedError if the replicas that answer within a second, and know a leader, belong to several clusters.

    Asks nobody if there is only one address. Raises click.UsageError if files of TLS cannot be read.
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
    """The event loop of the whole command: gRPC tells a loop also of channels that are closed already."""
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
    """Ask as `call_cluster` does, and have a quorum confirm the reply. Raises the same errors.

    Without a quorum, return what one replica knows, which may be old, and one line that says so; else an empty line.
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
        raise UnknownError(f"{unconfirmed}. What one replica knows may be old: {error.message}") from None
    return reply, f"no quorum confirms this, it may be old: {unconfirmed}"


def print_read_result(reply: Message, unconfirmed: str, output: str, show: Callable[[Console], None]) -> None:
    """Print what `read_linearizable` returned. If no quorum confirmed it: with a warning, and exit code 3."""
    if unconfirmed:
        warn(unconfirmed)
    print_reply(reply, output, show)
    if unconfirmed:
        click.get_current_context().exit(UnknownError.exit_code)


@click.command()
@add_watch_option
@query_options
def status(output: str, **options: Any) -> None:
    """Show role, leader, engine and namespaces of a replica."""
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
            facts["admits nobody"] = reply.restore_awaited
        console.print(build_facts_table("replica", reply.replica_id, facts))
        if reply.namespaces:
            console.print(
                "", build_table([_format_namespace(item, leads=reply.leading) for item in reply.namespaces]), sep="\n"
            )

    print_read_result(reply, unconfirmed, output, show)


def describe_namespace(item: admin_pb2.NamespaceStatus) -> dict[str, str]:
    """Return the columns that each table of namespaces begins with."""
    return {
        "namespace": item.name,
        "policy": item.policy,
        "version": str(Version.from_wire(item.version)),
        "members": str(item.members),
        "types": str(item.actor_types),
    }


def _format_namespace(item: admin_pb2.NamespaceStatus, *, leads: bool) -> dict[str, str]:
    return describe_namespace(item) | {
        "streams": str(item.streams) if leads else "",
        "round": item.round,
        "waiting for": ", ".join(item.waiting_for),
    }


@click.command()
@click.option("--namespace", default="", help="Only this namespace.")
@add_watch_option
@query_options
def members(output: str, namespace: str, **options: Any) -> None:
    """Show the hosts, and those that were lost in the last day."""
    request = admin_pb2.ListMembersRequest(namespace=namespace)
    reply, unconfirmed = read_linearizable("ListMembers", request, admin_pb2.ListMembersReply, options)
    for address in options["addresses"][1:]:
        if not reply.leading and not unconfirmed:
            with contextlib.suppress(RejectedError, UnknownError):
                call = make_unary_call("ListMembers", request, admin_pb2.ListMembersReply, options)
                reply = call_cluster(call, options | {"addresses": [address]}, waits=False)

    def show(console: Console) -> None:
        console.print(
            build_table([_format_row(each) for each in reply.members]) if reply.members else "no host is a member"
        )
        if reply.members and not reply.leading:
            console.print(f"{reply.replica_id} answered, a follower: only the leader knows which hosts are silent.")
        for line in filter(None, map(_format_losses, reply.departed)):
            console.print(line)
        for each in reply.members:
            if fault := explain_fault(each):
                console.print(f"{each.namespace}/{each.name} is {fault}")
        for each in reply.marked:
            marks = [name for name in ("cordoned", "draining", "weight") if getattr(each, name)]
            console.print(f"marked, but no member of namespace {each.namespace}: {each.name} ({', '.join(marks)})")

    print_read_result(reply, unconfirmed, output, show)


def _format_losses(host: admin_pb2.HostDepartures) -> str:
    """One line about a host that was lost in the last day; empty for one that only left in order."""
    lost = [each for each in host.departures if each.is_loss]
    if not lost:
        return ""
    now = "has vanished" if host.has_vanished else "is back" if host.is_member else "is gone"
    now = "comes and goes" if len(list_recent_losses(host)) >= FLAPS else now
    count = ("at least " if len(host.departures) == DEPARTURES_MAX else "") + format_times(len(lost))
    return (
        f"{host.namespace}/{host.name} {now}: lost {count}, last {format_age(lost[-1].ago_s)}, when {lost[-1].reason}"
    )


def _format_row(member: admin_pb2.Member) -> dict[str, str]:
    """A member's line in the table: each column with its value."""
    marks = [name for name in ("cordoned", "draining") if getattr(member, name)]
    if member.drained_for:
        marks.append("auto-drained")
    if member.weight != member.host.weight:
        marks.append(f"weight {member.weight}")
    return {
        "namespace": member.namespace,
        "host": member.name,
        "incarnation": str(member.incarnation),
        "pid": str(member.host.process_id or ""),
        "joined": format_age(member.joined_ago_s) if member.HasField("joined_ago_s") else "",
        "app id": member.app_id,
        "actor types": ", ".join(member.host.actor_types),
        "stream": member.state,
        "slots": str(member.slots) if member.host.address else "",
        "marks": ", ".join(marks),
    }


@click.command()
@click.argument("actor_type", metavar="TYPE", type=Name())
@click.argument("actor_id", metavar="ID", type=Name())
@click.option("--namespace", default="default", show_default=True, type=Name())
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
            console.print(f"Keys of this type on this host: {counts}")

    print_read_result(reply, unconfirmed, output, show)
