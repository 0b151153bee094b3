"""Finds out whether a local connection comes from a descendant of this process.

The death of a command says nothing about the process that polls, unless that process is its descendant: a container
outlives the `docker run` that has started it.
"""

import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from callboard.util.processes import get_peer_process, is_descendant, is_running, list_descendants
from callboard.util.socket_owners import find_owner


class Peers:
    """Checks connections. It remembers where it last succeeded, since a service can have thousands of open files."""

    def __init__(self) -> None:
        self._last: tuple[int, str] | None = None
        """A process, and the number of its file descriptor."""

    def is_from_descendant(self, connection: socket.socket) -> bool:
        """Return whether the other end of a Unix or loopback connection provably belongs to a descendant.

        Raises:
            ConnectionResetError: The client is gone.
            OSError: The kernel does not say.
        """
        if connection.family == socket.AF_UNIX:
            process = get_peer_process(connection)
            if is_descendant(process):
                return True
            if process and not is_running(process):
                raise ConnectionResetError("the client has exited")
            return False
        ends = connection.getpeername()[:2], connection.getsockname()[:2]
        if (owner := find_owner(*ends)) is not None:
            for process, descriptor in self._iter_descriptors():
                with suppress(OSError):
                    if os.readlink(f"/proc/{process}/fd/{descriptor}") == f"socket:[{owner.inode}]":  # noqa: PTH115
                        self._last = process, descriptor
                        return True
        if find_owner(*ends) is None:
            raise ConnectionResetError("the client has closed its connection")
        return False

    def _iter_descriptors(self) -> Iterator[tuple[int, str]]:
        """Yield the file descriptors of all descendants, the likeliest first."""
        if self._last is not None and is_descendant(self._last[0]):
            yield self._last
            yield from _list_descriptors(self._last[0])
        for process in list_descendants():
            yield from _list_descriptors(process)


def _list_descriptors(process: int) -> list[tuple[int, str]]:
    with suppress(OSError):  # it has exited, or belongs to another user
        return [(process, each.name) for each in Path(f"/proc/{process}/fd").iterdir()]
    return []
