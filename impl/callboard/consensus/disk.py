"""Reads and writes a replica's data directory. A simulation replaces `Disk`, and loses what was not synced.

The rules are POSIX's strict ones: bytes of a file are durable only after `Handle.sync`, and a name that was
created, renamed or removed only after `Disk.sync_directory`.
"""

from __future__ import annotations

import errno
import os
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Protocol

from callboard.consensus.interface import EngineStartError

TEMPORARY_SUFFIX = ".tmp"
LOCK_FILE = "lock"
NO_DESCRIPTOR = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""The error numbers of opening a file while the process, or the computer, has too many open. The condition passes."""
REJECTIONS_FILE = "refused-callers"
"""The replica's list of the callers that it refused."""
WITHOUT_STATE = frozenset({LOCK_FILE, REJECTIONS_FILE, "lost+found"})
"""A data directory with only these names counts as empty."""
IDENTITY_FILES = {"pysyncobj": "identity", "etcd": "identity.json"}
"""The file that makes a data directory a replica's, by the name of the engine."""


class NoDescriptorError(OSError):
    """No file could be opened for now, and nothing was changed: the caller can try the same again later."""


class Handle(Protocol):
    """A file that is only ever appended to, also after it was renamed."""

    def write(self, data: bytes) -> None:
        """Append all of `data`. Raises OSError."""

    def sync(self) -> None:
        """Make everything written durable (fdatasync). Raises OSError; the file is unusable afterwards."""

    def close(self) -> None:
        """Close without syncing. Idempotent."""


class Disk(Protocol):
    """One flat directory. Names are relative to it. Everything raises OSError on failure."""

    def list_files(self) -> list[str]:
        """The files that exist, in any order."""

    def read(self, name: str) -> bytes:
        """The whole file. Raises FileNotFoundError."""

    def create(self, name: str) -> Handle:
        """A new empty file; an old one of that name is emptied."""

    def rename(self, old: str, new: str) -> None:
        """Rename atomically; `new` is replaced."""

    def remove(self, name: str) -> None:
        """Remove a file. Raises FileNotFoundError."""

    def sync_directory(self) -> None:
        """Make creations, renames and removals durable."""


class _RealHandle:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, data: bytes) -> None:
        view = memoryview(data)
        while view:
            view = view[os.write(self._descriptor, view) :]

    def sync(self) -> None:
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class RealDisk:
    """A directory of the file system. It must exist."""

    def __init__(self, directory: Path) -> None:
        """Keeps a descriptor of the directory, so that a rename can be made durable when no other can be had."""
        self._directory = directory
        self._descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        weakref.finalize(self, os.close, self._descriptor)

    def list_files(self) -> list[str]:
        return [path.name for path in self._directory.iterdir()]

    def read(self, name: str) -> bytes:
        return (self._directory / name).read_bytes()

    def create(self, name: str) -> Handle:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC | os.O_CREAT | os.O_TRUNC
        return _RealHandle(os.open(self._directory / name, flags, 0o600))

    def rename(self, old: str, new: str) -> None:
        (self._directory / old).rename(self._directory / new)

    def remove(self, name: str) -> None:
        (self._directory / name).unlink()

    def sync_directory(self) -> None:
        os.fsync(self._descriptor)


def replace_file(disk: Disk, name: str, data: bytes) -> Handle:
    """Replace a file, so that after a crash it has its old or its new content, complete.

    Returns the new file, open at its end.

    Raises:
        NoDescriptorError: nothing was changed.
        OSError: the disk failed; either file may be there.
    """
    temporary = name + TEMPORARY_SUFFIX
    try:
        handle = disk.create(temporary)
    except OSError as error:
        if error.errno not in NO_DESCRIPTOR:
            raise
        raise NoDescriptorError(error.errno, error.strerror, name) from None
    try:
        handle.write(data)
        handle.sync()
        disk.rename(temporary, name)
        disk.sync_directory()
    except BaseException:
        handle.close()
        raise
    return handle


def write_atomically(disk: Disk, name: str, data: bytes) -> None:
    """`replace_file` for a file that is not continued."""
    replace_file(disk, name, data).close()


def remove_stale_files(disk: Disk) -> None:
    """Remove the temporary files of writes that a crash cut short."""
    stale_files = [name for name in disk.list_files() if name.endswith(TEMPORARY_SUFFIX)]
    for name in stale_files:
        disk.remove(name)
    if stale_files:
        disk.sync_directory()


class DirectoryLock:
    """Keeps other processes out of a data directory."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / LOCK_FILE
        self._descriptor = -1

    def acquire(self) -> None:
        """Take the lock. Raises EngineStartError if another process has it, or the file cannot be opened."""
        import fcntl  # which Windows lacks, where actors can be written and tested

        try:
            is_read_only = os.statvfs(self._path.parent).f_flag & os.ST_RDONLY  # as a disk that is being rescued
            mode = os.O_RDONLY if is_read_only else os.O_RDWR | os.O_CREAT
            self._descriptor = os.open(self._path, mode | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise EngineStartError(f"{self._path} cannot be opened: {error.strerror}") from None
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            self.release()
            raise EngineStartError(f"the data directory {self._path.parent} is used by another process") from None

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def prepare_directory(directory: Path) -> None:
    """Create the directory if it is missing. Raises EngineStartError if it cannot be created or written."""
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise EngineStartError(f"the data directory {directory} cannot be created: {error.strerror}") from error
    if not os.access(directory, os.R_OK | os.W_OK | os.X_OK):
        raise EngineStartError(f"the data directory {directory} cannot be written; choose another or change its owner")


def require_empty(directory: str, names: Iterable[str], identity_file: str) -> None:
    """Raise EngineStartError unless a directory without `identity_file` counts as empty. `names`: of its files."""
    unknown = sorted(set(names) - WITHOUT_STATE - {identity_file + TEMPORARY_SUFFIX})
    for engine, file in IDENTITY_FILES.items():
        if file in unknown:
            raise EngineStartError(f"{directory} is that of a replica with --engine {engine}")
    if unknown:
        raise EngineStartError(
            f"{directory} holds {', '.join(unknown[:3])} but no file {identity_file}: "
            "it is not empty and not a replica's"
        )
