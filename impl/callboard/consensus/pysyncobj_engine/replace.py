"""Replaces one replica's lost data directory across the whole group.

An EngineStartError means that a step was rejected and changed nothing.

On a running group, `callboard replica replace` performs the first two steps through
`PysyncobjEngine.propose_replacement` and `accept_replacement`. The offline procedure is:

    ticket = make_ticket(survivor, "r2")     # on one stopped survivor; changes nothing
    accept(survivor, ticket)                 # on every survivor, each stopped meanwhile
    create_directory(new_path, ticket)       # where r2 will run from now on

tla/operations checks the following safety argument, and shows which shortcuts are unsafe. Let R be the lost directory
and R' its replacement, and assume that at most a minority of the group was lost.

1. *Nothing counts twice.* Replicas connect only if their peer-set numbers and directory lists match, so survivors that
   accepted the ticket talk only to each other and to R'. R and R' are therefore never in the same group, even if R
   reappears, and there cannot be a majority on both sides. On accepting, a survivor steps down and discards the
   acknowledgements and votes it has received, so R's do not count for R'.
2. *No acknowledged entry is lost.* A majority of the old directories holds each committed entry. R' neither votes nor
   campaigns until it is a full member, so until then every leader is elected by a majority made up of survivors. The
   two majorities intersect, so the leader has every committed entry. R' may acknowledge new entries, because it does
   hold them.
3. *When R' may vote.* R' becomes a full member once its commit index reaches both the ticket's `floor_index` and an
   entry from the *current* leader's term. Its log then matches the leader's up to that entry, so by (2) it has
   everything committed earlier.
4. *No double vote.* R may have voted in terms unknown to R'. Every leader that R helped elect is known to a majority of
   survivors, so its term is at most the term T in which R' becomes a full member. R' records a vote for itself in T and
   votes only in later terms.
5. *One R' per ticket.* A second directory created from the same ticket would lack what R' acknowledged. Each directory
   therefore generates its own ID suffix, and each survivor accepts only the first ID it sees. R' ignores Raft messages
   until survivors forming a majority of the group have stored its ID. Any two such majorities intersect, so a second
   directory can never acknowledge or vote, even if some survivor has never seen R'.

If a majority of directories is lost, the survivors cannot elect a leader. Restore a backup into a new group instead.
"""

import zlib
from pathlib import Path

import msgspec

from callboard.consensus.disk import (
    CHECK_ACCESS,
    WITHOUT_STATE,
    DirectoryLock,
    Disk,
    RealDisk,
    prepare_directory,
    write_atomically,
)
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
    """Describes one replacement. Every replica in the group must receive the same ticket."""

    version: int
    cluster_id: str
    peer_set: int
    """The new peer-set number."""
    replica_id: str
    """The replica whose directory is replaced."""
    directories: dict[str, str]
    """The group's new directory IDs, by replica ID. The replacement appends a random suffix to its own."""
    floor_index: int
    """The commit index of the survivor that created the ticket."""


def encode_ticket(ticket: Ticket) -> str:
    """Encode a ticket as one checksummed line that can be copied between machines."""
    text = msgspec.json.encode(ticket)
    return f"{text.decode()} {zlib.crc32(text):08x}"


def decode_ticket(line: str) -> Ticket:
    """Return the ticket encoded in `line`.

    Raises:
        EngineStartError: The line is corrupt or has an unsupported version.
    """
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
    """Return a ticket for replacing `replica_id`, from a stopped survivor's directory. Nothing is modified.

    Raises:
        EngineStartError: The directory is unusable, or `propose_ticket` rejects the replacement.
    """
    with open_directory(survivor) as (disk, own):
        return propose_ticket(own, replica_id, Journal.read(disk, own.directory_id).getRaftCommitIndex())


def propose_ticket(own: RaftIdentity, replica_id: str, commit_index: int) -> Ticket:
    """Return a ticket that gives `replica_id` a new directory ID.

    Raises:
        EngineStartError: `replica_id` is not a peer, the group has not formed, or this replica is still joining.
    """
    if replica_id == own.replica_id:
        raise EngineStartError(f"this is replica {replica_id} itself: ask another replica")
    if replica_id not in own.replicas:
        raise EngineStartError(f"{replica_id} is not one of {', '.join(own.replicas)}")
    if not own.formed:
        raise EngineStartError(
            f"this directory of {own.replica_id} never formed a group: use a replica that has served. If none has, "
            "move all their data directories aside and start them again"
        )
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
    """Reconstruct the last accepted ticket for replicas that missed it, assuming that it replaced `replica_id`."""
    return Ticket(TICKET_VERSION, own.cluster_id, own.peer_set, replica_id, own.directories, commit_index)


def accept(survivor: Path, ticket: Ticket) -> bool:
    """Apply a ticket to a stopped survivor's directory.

    Returns:
        False if the ticket was already accepted.

    Raises:
        EngineStartError: The ticket does not match the directory.
    """
    with open_directory(survivor) as (disk, own):
        changed = apply_ticket(own, ticket)
        if changed is None:
            return False
        Journal.read(disk, own.directory_id)
        write_atomically(disk, IDENTITY_FILE, identity.encode(changed))
        return True


def apply_ticket(own: RaftIdentity, ticket: Ticket) -> RaftIdentity | None:
    """Return a survivor's identity after accepting the ticket, or None if it already has.

    Raises:
        EngineStartError: The ticket does not match the identity.
    """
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
        raise EngineStartError("the ticket's directories do not match those known to this replica")
    if own.joining:
        raise EngineStartError(f"{own.replica_id} is a replacement that has no vote yet: wait until it has caught up")
    return msgspec.structs.replace(own, peer_set=ticket.peer_set, directories=directories)


def create_directory(path: Path, ticket: Ticket) -> None:
    """Create the replacement directory, whose replica joins as a non-voter.

    Raises:
        EngineStartError: The ticket was already used, or `path` is not writable or not empty. An identity file left by
            starting this replica without a ticket is allowed.
    """
    if not ticket.directories[ticket.replica_id].endswith(identity.TICKET_END):  # see `find_accepted_ticket`
        raise EngineStartError(
            f"this ticket already created a directory: start {ticket.replica_id} with it, or create a new ticket"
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
        raise EngineStartError(f"{path} cannot be written: {error}; {CHECK_ACCESS}") from error
    finally:
        lock.release()


def _has_never_joined(disk: Disk, replica_id: str) -> bool:
    """Return whether the directory belongs to `replica_id` and never joined a group, so that it never voted."""
    own = identity.decode(disk.read(IDENTITY_FILE))
    return own.replica_id == replica_id and not own.formed
