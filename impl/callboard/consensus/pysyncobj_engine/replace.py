"""Replaces the directory of one replica whose disk was lost, on every replica of the group.

An EngineStartError means that a step was refused and has changed nothing.

While the others serve, `PysyncobjEngine.propose_replacement` and `accept_replacement` do the first two steps on running
replicas (`callboard replica replace`). With files alone:

    ticket = make_ticket(survivor, "r2")     # on one stopped survivor; changes nothing
    accept(survivor, ticket)                 # on every survivor, each stopped meanwhile
    create_directory(new_path, ticket)       # where r2 will run from now on

Why this is safe (tla/operations checks it, and shows the shortcuts that are not). Let R be the lost
directory, with which up to a minority of the group was lost, and R' its successor.

1. *Nothing counts twice.* Links exist only between replicas with the same peer-set number and the same list of
   directories. A survivor that accepted the ticket speaks only to survivors that did, and to R'; one that did not
   speaks to none of them. So R and R' never take part in the same group, even if R was not lost after all, and a
   majority with the ticket excludes a majority without it. A survivor that accepts stops leading, and forgets the
   acknowledgements and votes that it had got: those of R do not count for R'.
2. *No acknowledged entry is lost.* Whatever was committed before is held by a majority of the old directories. R'
   does not vote, and does not stand, until it is a full member; so every leader until then is elected by a majority
   of the group that consists of survivors alone, which meets the former majority in a survivor: the leader holds all
   of it. Acknowledgements of R' for new entries do count, for it holds what it acknowledges.
3. *When R' may vote.* It becomes a full member when it knows an entry of the *current* leader's term to be committed
   (and at least everything that the survivor who made the ticket knew to be committed). Up to that entry its log is
   then the leader's, which by 2 has everything that was committed before: R' is no worse than R was.
4. *No second vote in a term.* R may have voted in terms that R' does not know. Every leader that R helped to elect is
   known to a majority of survivors, so its term is not above the term T in which R' becomes a full member. R' records
   a vote for itself in T and votes only in later terms.
5. *One R' for each ticket.* A second directory from a copy of the ticket would lack what R' has acknowledged. So each
   directory draws the end of its id by itself, and a survivor stores the first id that it meets and refuses others. R'
   reads no message of Raft until survivors that are a majority of the group have stored its id. Two such majorities
   share a survivor, so no second directory ever acknowledges or votes, also if some survivor has never met R'.

More than a minority of lost directories cannot be repaired this way: no leader can be elected without the votes of
the successors. Restore a backup into a new group then.
"""

from __future__ import annotations

import zlib
from pathlib import Path

import msgspec

from callboard.consensus.disk import WITHOUT_STATE, DirectoryLock, Disk, RealDisk, prepare_directory, write_atomically
from callboard.consensus.interface import EngineStartError
from callboard.consensus.pysyncobj_engine import identity
from callboard.consensus.pysyncobj_engine.codec import DECODE_ERRORS
from callboard.consensus.pysyncobj_engine.identity import (
    IDENTITY_FILE,
    RaftIdentity,
    agreed_directory_ids,
    new_directory_id,
    open_directory,
)
from callboard.consensus.pysyncobj_engine.journal import Journal

TICKET_VERSION = 1


class Ticket(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The terms of a replacement; all replicas of the group need the same ticket."""

    version: int
    cluster_id: str
    peer_set: int
    """The new peer-set number."""
    replica_id: str
    """Whose directory is replaced."""
    directories: dict[str, str]
    """Replica id -> directory id of the whole group, from now on. The new directory draws the end of its id."""
    floor_index: int
    """The last index that the survivor which made the ticket knew to be committed."""


def encode_ticket(ticket: Ticket) -> str:
    """One line to carry from computer to computer."""
    text = msgspec.json.encode(ticket)
    return f"{text.decode()} {zlib.crc32(text):08x}"


def decode_ticket(line: str) -> Ticket:
    """Read a line of `encode_ticket`. Raises EngineStartError if it was cut or changed."""
    text, _, checksum = line.strip().rpartition(" ")
    if checksum != f"{zlib.crc32(text.encode()):08x}":
        raise EngineStartError("the ticket is damaged: copy the whole line")
    try:
        ticket = msgspec.json.decode(text, type=Ticket)
    except DECODE_ERRORS as error:
        raise EngineStartError(f"the ticket cannot be read: {error}") from error
    if ticket.version != TICKET_VERSION:
        raise EngineStartError(f"the ticket has version {ticket.version}; this callboard reads {TICKET_VERSION}")
    return ticket


def make_ticket(survivor: Path, replica_id: str) -> Ticket:
    """On a stopped survivor: decide on a new directory id for `replica_id`. Changes nothing. Raises EngineStartError if
    it cannot be replaced from here."""
    with open_directory(survivor) as (disk, own):
        return propose_ticket(own, replica_id, Journal.read(disk, own.directory_id).getRaftCommitIndex())


def propose_ticket(own: RaftIdentity, replica_id: str, commit_index: int) -> Ticket:
    """A ticket that gives `replica_id` a new directory id. Raises EngineStartError."""
    if replica_id == own.replica_id:
        raise EngineStartError(f"this is replica {replica_id} itself: ask another replica")
    if replica_id not in own.replicas:
        raise EngineStartError(f"{replica_id} is not one of {', '.join(own.replicas)}")
    if not own.formed:
        raise EngineStartError(f"the group of {own.replica_id} never met: empty its directories and start again")
    if own.joining:
        raise EngineStartError(f"{own.replica_id} is a replacement that has no vote yet: wait until it has caught up")
    return Ticket(
        version=TICKET_VERSION,
        cluster_id=own.cluster_id,
        peer_set=own.peer_set + 1,
        replica_id=replica_id,
        directories={**own.directories, replica_id: new_directory_id() + identity.TICKET_END},
        floor_index=commit_index,
    )


def find_accepted_ticket(own: RaftIdentity, replica_id: str, commit_index: int) -> Ticket:
    """The ticket that led to the present directories, if it was for `replica_id`: for replicas that missed it."""
    return Ticket(TICKET_VERSION, own.cluster_id, own.peer_set, replica_id, own.directories, commit_index)


def accept(survivor: Path, ticket: Ticket) -> bool:
    """On a stopped survivor: speak only to the new directory from now on. False if that was so already. Raises
    EngineStartError if the ticket does not fit this directory."""
    with open_directory(survivor) as (disk, own):
        changed = apply_ticket(own, ticket)
        if changed is None:
            return False
        Journal.read(disk, own.directory_id)
        write_atomically(disk, IDENTITY_FILE, identity.encode(changed))
        return True


def apply_ticket(own: RaftIdentity, ticket: Ticket) -> RaftIdentity | None:
    """The identity of a survivor that accepts the ticket; None if it did so before. Raises EngineStartError if the
    ticket does not fit it."""
    if own.replica_id == ticket.replica_id:
        raise EngineStartError(f"this directory belongs to {own.replica_id}, which the ticket replaces: move it away")
    if own.cluster_id != ticket.cluster_id:
        raise EngineStartError(f"the ticket is for cluster {ticket.cluster_id}, not {own.cluster_id or 'a new one'}")
    if (own.peer_set, agreed_directory_ids(own.directories)) == (
        ticket.peer_set,
        agreed_directory_ids(ticket.directories),
    ):
        return None
    if own.peer_set + 1 != ticket.peer_set:
        raise EngineStartError(f"the ticket leads to peer set {ticket.peer_set}; {own.replica_id} has {own.peer_set}")
    directories = {**own.directories, ticket.replica_id: ticket.directories.get(ticket.replica_id, "")}
    if agreed_directory_ids(directories) != agreed_directory_ids(ticket.directories):
        raise EngineStartError("the ticket names other directories than this replica has met")
    if own.joining:
        raise EngineStartError(f"{own.replica_id} is a replacement that has no vote yet: wait until it has caught up")
    return msgspec.structs.replace(own, peer_set=ticket.peer_set, directories=directories)


def create_directory(path: Path, ticket: Ticket) -> None:
    """Create the new directory of the replaced replica, which joins without a vote. Raises EngineStartError if `path`
    holds more than what this replica writes when it is started without a ticket, or if the ticket is used up."""
    if not ticket.directories[ticket.replica_id].endswith(identity.TICKET_END):  # see `find_accepted_ticket`
        raise EngineStartError(
            f"{ticket.replica_id} has had a directory of this ticket: start it with that one, or make a new ticket"
        )
    prepare_directory(path)
    lock = DirectoryLock(path)
    disk = RealDisk(path)
    try:
        lock.acquire()
        present = sorted(set(disk.list_files()) - WITHOUT_STATE)
        if present == [IDENTITY_FILE] and _has_never_joined(disk, ticket.replica_id):
            disk.remove(IDENTITY_FILE)
        elif present:
            raise EngineStartError(
                f"{path} is not empty: it holds {', '.join(present[:3])}. If it is the former directory of "
                f"{ticket.replica_id}, move it away"
            )
        directory_id = ticket.directories[ticket.replica_id] + new_directory_id()
        Journal.create(disk, directory_id).close()
        created = RaftIdentity(
            version=identity.FORMAT_VERSION,
            replica_id=ticket.replica_id,
            directory_id=directory_id,
            replicas=sorted(ticket.directories),
            peer_set=ticket.peer_set,
            cluster_id=ticket.cluster_id,
            directories={**ticket.directories, ticket.replica_id: directory_id},
            joining=True,
            floor_index=ticket.floor_index,
        )
        write_atomically(disk, IDENTITY_FILE, identity.encode(created))
    except OSError as error:
        raise EngineStartError(f"{path} cannot be written: {error}") from error
    finally:
        lock.release()


def _has_never_joined(disk: Disk, replica_id: str) -> bool:
    """Whether the directory is that of `replica_id`, and has never been part of a group, and so has never voted."""
    own = identity.decode(disk.read(IDENTITY_FILE))
    return own.replica_id == replica_id and not own.formed
