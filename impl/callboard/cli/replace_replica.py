"""`callboard replica replace`: online replacement of a replica that lost its data directory."""

import time
from collections.abc import Mapping
from pathlib import Path

import click

from callboard.cli.admin import AdminClient
from callboard.cli.errors import RejectedError, UnknownError
from callboard.cli.files import require_unused, write_durably
from callboard.cli.options import connection_options
from callboard.cli.terminal import echo
from callboard.cli.types import ReplicaId
from callboard.consensus.interface import EngineError
from callboard.consensus.pysyncobj_engine.replace import decode_ticket
from callboard.protos.generated import admin_pb2
from callboard.util.files import read_file
from callboard.util.text import format_command


@click.command("replace")
@click.argument("replica_id", metavar="ID", type=ReplicaId())
@click.argument("ticket", type=click.Path(path_type=Path, dir_okay=False))
@connection_options
def replace(replica_id: str, ticket: Path, admin: AdminClient) -> None:
    """Replace replica ID while the others keep serving.

    All other replicas must be running and listed in --address. They permanently reject the lost directory and hold a
    new election; hosts keep their leases. Move the TICKET file that this command writes to the machine of replica ID
    and run there:

    \b
    callboard replica create --data-dir NEW TICKET
    callboard serve --data-dir NEW ...             with the same flags as before

    The replica votes again once it has caught up. If this command is interrupted, run it again.
    \f

    Raises:
        UnknownError: A replica did not accept the ticket, or the quorum did not recover.
    """
    if not _is_ticket(ticket):
        require_unused(ticket)
    survivors = _find_survivors(replica_id, admin)
    decided = _choose_ticket(replica_id, survivors, admin)
    write_durably(ticket, decided + b"\n")
    started = time.monotonic()
    for name, address in survivors.items():
        try:
            admin.at(address).replace_replica(replica_id, decided)
        except (RejectedError, UnknownError) as error:
            raise UnknownError(f"{name} has not accepted the ticket: {error.message}. Repeat this command") from None
    _await_quorum(admin.at(*survivors.values()), started)
    pause_s = time.monotonic() - started
    echo(
        f"{', '.join(survivors)} now reject the old directory of {replica_id}; a quorum was back in {pause_s:.1f} s.",
        f"Move {ticket} to the machine of {replica_id}. Stop {replica_id} if it is running, and run there:",
        format_command("callboard replica create --data-dir NEW", ticket),
        f"Then start {replica_id} with NEW.",
    )


def _is_ticket(file: Path) -> bool:
    """Return whether `file` contains a ticket, for example from an interrupted run."""
    try:
        return file.is_file() and bool(decode_ticket(read_file(file).decode("utf-8-sig")))
    except OSError, UnicodeDecodeError, EngineError:
        return False


def _find_survivors(replica_id: str, admin: AdminClient) -> dict[str, str]:
    """Return the addresses of all other replicas, keyed by id.

    Raises:
        RejectedError: `replica_id` is unknown or still connected, or another replica is missing or empty.
        UnknownError: No other replica responded.
    """
    found: dict[str, admin_pb2.StatusReply] = {}
    addresses: dict[str, str] = {}
    for address in admin.addresses:
        try:
            reply = admin.at(address).status(health=True)
        except UnknownError:
            continue  # probably the lost replica; other missing ones are reported below
        if reply.replica_id != replica_id:
            found[reply.replica_id], addresses[reply.replica_id] = reply, address
    if not found:
        raise UnknownError("no replica responded: list the other replicas in --address")
    peers = {peer.replica_id for reply in found.values() for peer in reply.health.peers}
    if replica_id not in peers:
        raise RejectedError(f"{replica_id} is not one of {', '.join(sorted(peers | found.keys()))}")
    for name, reply in found.items():
        if replica_id in {peer.replica_id for peer in reply.health.peers if peer.connected}:
            raise RejectedError(f"{replica_id} is still running and connected to {name}. Stop it before replacing it")
    empty = sorted(name for name, reply in found.items() if reply.health.never_met)
    missing = sorted(peers - found.keys() - {replica_id})
    if empty or missing:
        how = "started with an empty directory" if empty else "did not respond or is missing from --address"
        cause = f"{', '.join(empty or missing)} {how}"
        raise RejectedError(
            f"all other replicas must accept the change, but {cause}. If several disks are lost, use `callboard "
            "resize` if the cluster has a quorum; otherwise see `callboard doctor` for recovery steps"
        )
    return dict(sorted(addresses.items()))


def _choose_ticket(replica_id: str, survivors: Mapping[str, str], admin: AdminClient) -> bytes:
    """Return a new ticket, or the ticket of an interrupted replacement that some survivors have accepted."""
    replies = [admin.at(address).replace_replica(replica_id) for address in survivors.values()]
    newest = max(replies, key=lambda reply: (reply.peer_set, reply.commit_index))
    return newest.ticket if all(reply.peer_set == newest.peer_set for reply in replies) else newest.present


def _await_quorum(admin: AdminClient, started: float) -> None:
    while True:
        try:
            admin.status(linearizable=True)
        except UnknownError as error:
            if time.monotonic() - started > 30:
                raise UnknownError(
                    f"all replicas accepted the ticket, but there is still no quorum: {error.message}"
                ) from None
            time.sleep(0.1)
        else:
            return
