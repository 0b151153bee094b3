"""Tracks how much of each file a replica has synced, to simulate power loss.

Killing a process loses no writes, because they are in the page cache. A power failure loses everything unsynced. A
replica started with `launcher --witness` records each file's size at its last fsync or fdatasync in a memory-mapped
file, so that `nemesis.disk` can truncate the rest. The same file holds a minimum sync latency, which simulates a slow
disk.
"""

import mmap
import os
import stat
import struct
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

SLOTS = 64
_SLOW = struct.Struct("<Q")
_ENTRY = struct.Struct("<QQ")
SIZE = _SLOW.size + SLOTS * _ENTRY.size


def synced_bytes(path: Path, file: Path) -> int:
    """Return how many bytes of `file` are durable, or 0 if it was never synced."""
    found, data = file.stat(), path.read_bytes()
    for place in range(SLOTS):
        inode, size = _ENTRY.unpack_from(data, _SLOW.size + place * _ENTRY.size)
        if inode == found.st_ino:
            return min(int(size), found.st_size)
    return 0


def slow_down(path: Path, milliseconds: int) -> None:
    """Set the minimum sync latency; 0 removes the delay."""
    with path.open("r+b") as file:
        file.write(_SLOW.pack(milliseconds))


def install(path: Path) -> None:
    """Watch this process's syncs from now on. Sizes that earlier processes have left in the file are kept."""
    if not path.exists():
        path.write_bytes(bytes(SIZE))
    with path.open("r+b") as file:
        memory = mmap.mmap(file.fileno(), SIZE)
    for name in ("fsync", "fdatasync"):
        setattr(os, name, _wrap_sync(getattr(os, name), memory))


def _wrap_sync(real: Callable[[Any], None], memory: mmap.mmap) -> Callable[[Any], None]:
    def sync(descriptor: Any) -> None:
        started_s = time.monotonic()
        while (left_s := started_s + _SLOW.unpack_from(memory, 0)[0] / 1000 - time.monotonic()) > 0:
            time.sleep(min(left_s, 0.05))  # in steps, so that a heal ends a hang
        size = os.fstat(descriptor).st_size
        real(descriptor)
        found = os.fstat(descriptor)
        if stat.S_ISREG(found.st_mode):
            _note(memory, found.st_ino, size)

    return sync


def _note(memory: mmap.mmap, inode: int, size: int) -> None:
    """Record a synced size, evicting the least recently synced file."""
    known = [_ENTRY.unpack_from(memory, _SLOW.size + place * _ENTRY.size) for place in range(SLOTS)]
    entries = [(inode, size), *(entry for entry in known if entry[0] != inode)][:SLOTS]
    # A single copy, so that a kill cannot leave a partial update.
    memory[_SLOW.size :] = b"".join(_ENTRY.pack(*entry) for entry in entries)
