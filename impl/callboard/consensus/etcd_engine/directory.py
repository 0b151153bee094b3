"""Stores the identity, the last lease and the last log position of a replica in its own directory."""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec
from attrs import evolve, frozen

from callboard.consensus.disk import (
    IDENTITY_FILES,
    DirectoryLock,
    RealDisk,
    prepare_directory,
    require_empty,
    write_atomically,
)
from callboard.consensus.interface import EngineStartError

logger = logging.getLogger(__name__)

ENGINE = "etcd"
IDENTITY_FILE = IDENTITY_FILES[ENGINE]


@frozen
class DirectoryIdentity:
    """Content of `identity.json`."""

    engine: str
    cluster_id: str
    replica_id: str
    prefix: str
    applied_index: int = 0
    """The highest log position at which a process of this replica has ended."""
    went_back: str = ""
    """The error with which this replica noticed that etcd's data went back. The position would not keep the replica
    from starting: another replica that has noticed nothing can extend the old log beyond it."""


class ReplicaDirectory:
    """The directory of one replica. Everything else about the replica is in etcd."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._identity_file = path / IDENTITY_FILE
        self._lease_file = path / "lease"
        self._lock = DirectoryLock(path)

    def lock(self) -> None:
        """Create the directory if it is missing, and lock it. Raises EngineStartError if it cannot be made, or another
        process holds it."""
        prepare_directory(self.path)
        self._lock.acquire()

    def unlock(self) -> None:
        """Release the lock. Idempotent."""
        self._lock.release()

    def read_identity(self) -> DirectoryIdentity | None:
        """Read the identity; None if the directory is new. Raises EngineStartError if the file is damaged or another
        engine's, or the directory holds something else."""
        try:
            content = self._identity_file.read_bytes()
        except FileNotFoundError:
            # A crash may leave the lease before the replica has joined a cluster.
            names = {path.name for path in self.path.iterdir()} - {self._lease_file.name}
            require_empty(f"directory {self.path}", names, IDENTITY_FILE)
            return None
        except OSError as error:
            raise EngineStartError(f"{self._identity_file}: {error.strerror or error}") from None
        try:
            identity = msgspec.json.decode(content, type=DirectoryIdentity)
        except msgspec.MsgspecError as error:
            raise EngineStartError(f"{self._identity_file}: damaged, or not of the etcd engine: {error}") from None
        if identity.engine != ENGINE:
            raise EngineStartError(f"{self._identity_file}: belongs to engine {identity.engine!r}, not {ENGINE!r}")
        return identity

    def write_identity(self, identity: DirectoryIdentity) -> None:
        """Store it durably. Raises EngineStartError if it cannot be written."""
        content = msgspec.json.format(msgspec.json.encode(identity)) + b"\n"
        try:
            write_atomically(RealDisk(self.path), IDENTITY_FILE, content)
        except OSError as error:
            raise EngineStartError(f"{self._identity_file}: {error.strerror or error}") from None

    def write_end(self, applied_index: int, went_back: str) -> None:
        """Store what the next process needs to refuse older data of etcd. Logs an error if that fails."""
        try:
            known = self.read_identity()
            if known is not None and (went_back or applied_index > known.applied_index):
                highest = max(applied_index, known.applied_index)
                self.write_identity(evolve(known, applied_index=highest, went_back=known.went_back or went_back))
        except (EngineStartError, OSError) as error:
            logger.error("the next start of this replica may not notice if etcd's data went back: %s", error)

    def read_lease(self) -> int:
        """The lease of this directory's previous process; 0 if none is known."""
        try:
            return int(self._lease_file.read_text())
        except (OSError, ValueError):
            return 0  # it then runs out by itself

    def write_lease(self, lease_id: int) -> None:
        """Remember the lease, to end it at the next start. Losing it costs no more than waiting for its end."""
        try:
            self._lease_file.write_text(str(lease_id))
        except OSError as error:
            logger.warning("%s cannot be written: %s", self._lease_file, error)
