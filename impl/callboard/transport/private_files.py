"""Directories that only this user can access, and the Unix sockets that carry plaintext to and from gRPC."""

import fcntl
import os
import shutil
import socket
import stat
import tempfile
import threading
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import ClassVar

FALLBACK_PARENTS = ("/tmp", "/dev/shm")  # noqa: S108 - only as parents for `mkdtemp`
"""Tried after the temporary directory. Containers with a read-only root can still write to the last."""
LONGEST_NAME = "0" * 12


class PrivateDirectory:
    """A temporary directory that only this user can access, and that can hold Unix sockets.

    Raises:
        OSError: None can be created. The message names the directories that were tried.
    """

    path: Path

    def __init__(self) -> None:
        self._descriptor: int | None = None
        try:
            preferred = tempfile.gettempdir()
        except FileNotFoundError:
            preferred = os.environ.get("TMPDIR") or FALLBACK_PARENTS[0]
        failures = []
        for parent in dict.fromkeys((preferred, *FALLBACK_PARENTS)):
            try:
                self._create(parent)
            except OSError as error:
                failures.append(f"{parent} ({error.strerror or error})")
            else:
                return
        raise OSError(f"this process needs a private directory for TLS; set TMPDIR. It tried {', '.join(failures)}")

    def _create(self, parent: str) -> None:
        self.path = Path(tempfile.mkdtemp(prefix="callboard-", dir=parent))
        try:
            with socket.socket(socket.AF_UNIX) as probe:  # a socket's path is limited to about 100 bytes
                probe.bind(str(self.path / LONGEST_NAME))
            (self.path / LONGEST_NAME).unlink()
            self._open()
        except OSError:
            with suppress(OSError):
                self.path.rmdir()
            raise

    def _open(self) -> None:
        self._descriptor = os.open(self.path, os.O_RDONLY)
        with suppress(OSError):  # some file systems have no locks
            fcntl.flock(self._descriptor, fcntl.LOCK_SH)  # systemd-tmpfiles skips locked directories

    def is_intact(self) -> bool:
        """Return whether the path still leads to this directory. After a cleanup job, anybody can reuse its name."""
        if self._descriptor is None:
            return False
        try:
            return os.path.samestat(self.path.lstat(), os.fstat(self._descriptor))
        except OSError:
            return False

    def recreate(self) -> None:
        """Create the directory again if it was deleted. Raises OSError, also if its name has been taken since."""
        if not self.is_intact():
            self.remove()
            self.path.mkdir(stat.S_IRWXU)
            self._open()

    def remove(self) -> None:
        """Delete the directory with its content. Idempotent."""
        if self.is_intact():
            shutil.rmtree(self.path, ignore_errors=True)
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


class PrivateSockets:
    """Names Unix sockets. All instances share a directory, so that a killed process leaves only one behind."""

    _lock: ClassVar = threading.Lock()
    _numbers: ClassVar = count()
    _users: ClassVar[set[PrivateSockets]] = set()
    _directory: ClassVar[PrivateDirectory | None] = None

    def bind(self, unbound: socket.socket) -> Path:
        """Bind a socket to a file name that is unique in this process. Returns its path, or raises OSError."""
        with self._lock:
            self._users.add(self)
            name, former = str(next(self._numbers)), self._directory
            if former is not None and former.is_intact():
                with suppress(OSError):  # its file system may have filled up, or become read-only
                    unbound.bind(str(former.path / name))
                    return former.path / name
            directory = PrivateSockets._directory = PrivateDirectory()
            if former is not None:
                former.remove()
            unbound.bind(str(directory.path / name))
            return directory.path / name

    def close(self) -> None:
        """Delete the directory, unless another instance uses it. Idempotent."""
        with self._lock:
            self._users.discard(self)
            if not self._users and self._directory is not None:
                self._directory.remove()


def unlink_socket(path: Path) -> None:
    """Delete a socket's file, if its directory still exists and is writable."""
    with suppress(OSError):
        path.unlink()
