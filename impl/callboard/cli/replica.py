"""`callboard replica`: replace a replica that lost its disk."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import click

from callboard.cli.errors import RejectedError
from callboard.cli.replace_replica import replace as replace_running
from callboard.cli.terminal import echo
from callboard.cli.types import Decorator, ReplicaId
from callboard.consensus.interface import EngineError
from callboard.consensus.pysyncobj_engine import replace
from callboard.util.files import read_file


def _make_data_dir_option(text: str = "Data directory of a stopped replica.") -> Decorator:
    return click.option("--data-dir", required=True, type=click.Path(path_type=Path), help=text)


@click.group()
def replica() -> None:
    """Replace a replica that lost its disk (embedded engine).

    If a directory is damaged or incomplete, first look for the original, such as a volume that is not mounted.
    Otherwise move it aside, and keep it until the cluster is healthy.

    Use `replace` while the other replicas are serving. If all replicas are stopped, run these commands instead, each on
    the indicated replica's machine and as the user that runs it:

    \b
    1. One survivor:   callboard replica ticket --data-dir DIR --id LOST > ticket
    2. Every survivor: callboard replica accept --data-dir DIR ticket
    3. LOST:           callboard replica create --data-dir NEW ticket
    4. Start all replicas. LOST votes again once it has caught up.

    If LOST was the only replica, or most disks are lost, restore a backup instead: `callboard restore --help`.
    """


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except EngineError as error:
        raise RejectedError(str(error)) from None


def _read_ticket(file: Path) -> replace.Ticket:
    try:
        return replace.decode_ticket(read_file(file).decode("utf-8-sig"))
    except OSError as error:
        raise click.UsageError(f"cannot read the ticket {file}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise click.UsageError(f"{file} is not a ticket") from None


@replica.command("ticket")
@_make_data_dir_option()
@click.option("--id", "replica_id", type=ReplicaId(), required=True, help="The replica whose directory was lost.")
def replica_ticket(data_dir: Path, replica_id: str) -> None:
    """Print a replacement ticket without changing anything."""
    with _translate_errors():
        echo(replace.encode_ticket(replace.make_ticket(data_dir, replica_id)))


@replica.command("accept")
@_make_data_dir_option()
@click.argument("ticket", type=click.Path(path_type=Path))
def replica_accept(data_dir: Path, ticket: Path) -> None:
    """Make a stopped replica reject the lost directory."""
    with _translate_errors():
        decided = _read_ticket(ticket)
        changed = replace.accept(data_dir, decided)
    echo(f"{data_dir}: {'accepted' if changed else 'already accepted'} peer set {decided.peer_set}")


@replica.command("create")
@_make_data_dir_option("The new data directory. It must be missing, empty, or auto-created by the replica.")
@click.argument("ticket", type=click.Path(path_type=Path))
def replica_create(data_dir: Path, ticket: Path) -> None:
    """Create the replacement's data directory from a ticket.

    A ticket is single-use: the other replicas admit only the first directory that presents it. Create a new ticket for
    each lost disk.
    """
    with _translate_errors():
        decided = _read_ticket(ticket)
        replace.create_directory(data_dir, decided)
    echo(f"{data_dir}: ready for replica {decided.replica_id} in peer set {decided.peer_set}")


replica.add_command(replace_running)
