"""Guards the three files of an SQLite store: the database, its write-ahead log, and the log's index.

The newest commits are only in the log. SQLite finds the log and the index by name, beside the database, and notices
neither if they are deleted, nor if another process finds different ones.
"""

import os
import threading
from contextlib import suppress
from operator import attrgetter
from pathlib import Path

from callboard.host.common.errors import StoreUnavailableError
from callboard.util.portability import is_mount_point

DEFAULT_FILE = "callboard-state.db"
"""The store of a host that is given none, in its working directory."""
_identify = attrgetter("st_ino", "st_dev")
_creating = threading.Lock()
"""Closing any descriptor of a file releases all of the process's locks on it, so no other store may open it earlier."""


def create_private(path: Path) -> None:
    """Create an empty database that only its owner can access, unless it exists. Its other files get the same mode."""
    with _creating, suppress(OSError):  # SQLite reports a file that it cannot open
        path.resolve().touch(0o600, exist_ok=False)


def find_access_problem(path: Path, *, writes: bool) -> str | None:
    """Return why this user may not use an existing database, with the remedy. SQLite reports neither.

    The files are not opened, because closing one would release the process's locks on it.
    """
    verb, mode = ("write", os.R_OK | os.W_OK) if writes else ("read", os.R_OK)
    database = path.resolve()
    for file in (database, Path(f"{database}-wal"), Path(f"{database}-shm")):
        try:
            owner = file.stat().st_uid
        except PermissionError:
            return f"uid {os.geteuid()} may not enter its directory. Run this as the store's owner"
        except OSError:
            continue
        if not os.access(file, mode, effective_ids=True):
            return (
                f"uid {os.geteuid()} may not {verb} {file.name}, which belongs to uid {owner}. Run this as its owner, "
                "or change the file's mode while no host runs"
            )
    return None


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
        log_bytes: Its size, as of the last `find_lost`.
    """

    def __init__(self, path: Path) -> None:
        database = path.resolve()  # as SQLite does
        self.log = Path(f"{database}-wal")
        names = (str(database), str(self.log), f"{database}-shm")
        self._opened = [(name, _identify(os.stat(name))) for name in names]  # noqa: PTH116
        self.inode: int = self._opened[0][1][0]
        self.log_bytes = 0

    def find_lost(self) -> str | None:
        """Return the path of a file that has been deleted or replaced since, if any."""
        try:
            for name, identity in self._opened:
                found = os.stat(name)  # noqa: PTH116  # twice for each batch, and pathlib is slower
                if _identify(found) != identity:
                    return name
                if name.endswith("-wal"):
                    self.log_bytes = found.st_size
        except (FileNotFoundError, NotADirectoryError) as error:
            return str(error.filename)
        return None
