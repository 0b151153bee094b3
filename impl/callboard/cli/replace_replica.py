"""`callboard replica replace`: gives a replica that lost its data directory a new one, while the others serve."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from callboard.cli.files import require_unused, write_durably
from callboard.cli.query import RejectedError, UnknownError, call_cluster, connection_options, make_unary_call
from callboard.cli.types import ReplicaId
from callboard.consensus.interface import EngineError
from callboard.consensus.pysyncobj_engine.replace import decode_ticket
from callboard.protos.generated import admin_pb2


@click.command("replace")
@click.argument("replica_id", metavar="ID", type=ReplicaId())
@click.argument("ticket", type=click.Path(path_type=Path, dir_okay=False))
@connection_options
def replace(replica_id: str, ticket: Path, **options: Any) -> None:
    """Replace replica ID, which lost its disk, while the others serve.

    All other replicas have to run, and --address names them all. They refuse the lost directory from now on, and elect
    a leader once more; hosts keep their leases. Move the file TICKET, which this command writes, to the computer of
    replica ID, and run there:

    \b
    callboard replica create --data-dir NEW TICKET
    callboard serve --data-dir NEW ...             with the same flags as before

    The replica catches up, and then votes again. Repeat this command if it was interrupted.
    """
    if not _is_ticket(ticket):
        require_unused(ticket)
    survivors = _find_survivors(replica_id, options)
    decided = _choose_ticket(replica_id, survivors, options)
    write_durably(ticket, decided + b"\n")
    started = time.monotonic()
    for name, address in survivors.items():
        request = admin_pb2.ReplaceReplicaRequest(replica_id=replica_id, ticket=decided)
        try:
            call_cluster(
                make_unary_call("ReplaceReplica", request, admin_pb2.ReplaceReplicaReply, options),
                {**options, "addresses": (address,)},
            )
        except (RejectedError, UnknownError) as error:
            raise UnknownError(f"{name} has not accepted the ticket: {error.message}. Repeat this command") from None
    _await_quorum(tuple(survivors.values()), options, started)
    pause_s = time.monotonic() - started
    click.echo(
        f"{', '.join(survivors)} refuse the former directory of {replica_id}; a quorum was back in {pause_s:.1f} s.\n"
        f"Move {ticket} to the computer of {replica_id}. Stop {replica_id} if it runs, and run there:\n"
        f"callboard replica create --data-dir NEW {ticket}\nThen start {replica_id} with NEW."
    )


def _is_ticket(file: Path) -> bool:
    """Whether `file` has a ticket, such as an interrupted run of the command leaves."""
    try:
        return file.is_file() and bool(decode_ticket(file.read_text()))
    except (OSError, UnicodeDecodeError, EngineError):
        return False


def _find_survivors(replica_id: str, options: dict[str, Any]) -> dict[str, str]:
    """Return the addresses of all other replicas by id. Raises RejectedError if one does not answer, or has a link to
    the lost replica."""
    found: dict[str, admin_pb2.StatusReply] = {}
    addresses: dict[str, str] = {}
    for address in options["addresses"]:
        request = admin_pb2.StatusRequest(health=True)
        try:
            reply = call_cluster(
                make_unary_call("Status", request, admin_pb2.StatusReply, options), {**options, "addresses": (address,)}
            )
        except UnknownError:
            continue  # probably the lost one; the others that are missing are named below
        if reply.replica_id != replica_id:
            found[reply.replica_id], addresses[reply.replica_id] = reply, address
    if not found:
        raise UnknownError("no replica answered: name the others with --address")
    peers = {peer.replica_id for reply in found.values() for peer in reply.health.peers}
    if replica_id not in peers:
        raise RejectedError(f"{replica_id} is not one of {', '.join(sorted(peers | found.keys()))}")
    for name, reply in found.items():
        if replica_id in {peer.replica_id for peer in reply.health.peers if peer.connected}:
            raise RejectedError(
                f"{replica_id} runs, and {name} is connected with it. Stop it first if it is to be replaced"
            )
    empty = sorted(name for name, reply in found.items() if reply.health.never_met)
    missing = sorted(peers - found.keys() - {replica_id})
    if empty or missing:
        how = "started with an empty directory" if empty else "did not answer, or is missing from --address"
        cause = f"{', '.join(empty or missing)} {how}"
        raise RejectedError(
            f"all other replicas have to accept the change, and {cause}. If several disks are lost, "
            "`callboard resize` moves a cluster that has a quorum; `callboard doctor` says how to save one without"
        )
    return dict(sorted(addresses.items()))


def _choose_ticket(replica_id: str, survivors: Mapping[str, str], options: dict[str, Any]) -> bytes:
    """Return a new ticket, or the ticket of an interrupted replacement that some survivors have accepted."""
    request = admin_pb2.ReplaceReplicaRequest(replica_id=replica_id)
    call = make_unary_call("ReplaceReplica", request, admin_pb2.ReplaceReplicaReply, options)
    replies = [call_cluster(call, {**options, "addresses": (address,)}) for address in survivors.values()]
    newest = max(replies, key=lambda reply: (reply.peer_set, reply.commit_index))
    return newest.ticket if all(reply.peer_set == newest.peer_set for reply in replies) else newest.present


def _await_quorum(addresses: tuple[str, ...], options: dict[str, Any], started: float) -> None:
    request = admin_pb2.StatusRequest(linearizable=True)
    while True:
        try:
            call_cluster(
                make_unary_call("Status", request, admin_pb2.StatusReply, options), {**options, "addresses": addresses}
            )
        except UnknownError as error:
            if time.monotonic() - started > 30:
                raise UnknownError(f"all accepted, but they find no quorum: {error.message}") from None
            time.sleep(0.1)
        else:
            return
