"""Guards the three files of an SQLite store: the database, its write-ahead log, and the log's index.

The newest commits are only in the log. SQLite finds the log and the index by name, beside the database, and notices
neither if they are deleted, nor if another process finds different ones.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from pathlib import Path

from callboard.host.common.errors import StoreUnavailableError
from callboard.util.portability import is_mount_point

_creating = threading.Lock()
"""Closing any descriptor of a file releases all of the process's locks on it, so no other store may open it earlier."""


def create_private(path: Path) -> None:
    """Create an empty database that only its owner can access, unless it exists. Its other files get the same mode."""
    with _creating, suppress(OSError):  # SQLite reports a file that it cannot open
        path.resolve().touch(0o600, exist_ok=False)


def check_unmounted(path: Path) -> None:
    """Raise StoreUnavailableError if the database is mounted without its directory, as a container's volume can be."""
    if is_mount_point(file := path.resolve()):
        raise StoreUnavailableError(
            f"store {path}: only this file is mounted, but its newest commits are in {file.name}-wal beside it, which "
            "would be lost with the container. Mount its directory instead"
        )


class OpenFiles:
    """The identities of the files that a new connection has opened.

    Attributes:
        inode: The database's inode number.
        log: The path of the write-ahead log.
    """

    def __init__(self, path: Path) -> None:
        database = path.resolve()  # as SQLite does
        self.log = Path(f"{database}-wal")
        self._opened = {name: os.stat(name) for name in (str(database), str(self.log), f"{database}-shm")}  # noqa: PTH116
        self.inode = self._opened[str(database)].st_ino

    def find_lost(self) -> str | None:
        """Return the path of a file that has been deleted or replaced since, if any."""
        for name, opened in self._opened.items():
            try:
                found = os.stat(name)  # noqa: PTH116  # this runs for each batch, and pathlib is slower
            except (FileNotFoundError, NotADirectoryError):
                return name
            if found.st_ino != opened.st_ino or found.st_dev != opened.st_dev:
                return name
        return None
