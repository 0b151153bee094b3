"""A simulated disk of one replica: what was not synced may be lost, and any write may be the last.

The rules are those of POSIX read strictly. Bytes of a file are durable after a sync of that file; the creation,
renaming or removal of a name is durable after a sync of its directory. When the power fails, of the unsynced writes to
a file either the first few survive, the last of them torn, or an arbitrary subset (the page cache writes in any order);
of the unsynced changes of names the first few survive. When only the process is killed, everything written survives.
As on Linux, the bytes of a failed sync stay readable, but no later sync writes them.
"""

import os
import random
from collections.abc import Callable, Mapping

from attrs import define, field

SECTOR_BYTES = 512


class SimulatedCrash(BaseException):
    """Terminates the simulated process. Not an `Exception`, so that the code under test does not catch it."""


@define(eq=False)
class _File:
    name: str
    content: bytearray = field(factory=bytearray)
    durable: bytes = b""
    unsynced: list[tuple[int, bytes]] = field(factory=list)
    """Offset, and the bytes written there."""
    dropped: list[tuple[int, bytes]] = field(factory=list)
    """Writes whose sync failed."""

    def append(self, data: bytes) -> None:
        self.unsynced.append((len(self.content), data))
        self.content.extend(data)

    def sync(self) -> None:
        if self.unsynced:
            durable = bytearray(self.content)
            for offset, data in self.dropped:
                durable[offset : offset + len(data)] = bytes(len(data))
            self.durable = bytes(durable)
            self.unsynced.clear()

    def lose_power(self, choice: random.Random) -> None:
        if not self.unsynced and not self.dropped:
            return
        self.dropped.clear()
        if choice.random() < 0.5:
            kept = self.unsynced[: choice.randint(0, len(self.unsynced))]
            if kept and kept[-1][1]:
                offset, data = kept.pop()
                kept.append((offset, _tear_write(offset, data, choice)))
        else:
            kept = [change for change in self.unsynced if choice.random() < 0.5]
        self.content = bytearray(self.durable)
        for offset, data in kept:
            self.content.extend(bytes(max(0, offset - len(self.content))))
            self.content[offset : offset + len(data)] = data
        self.durable = bytes(self.content)
        self.unsynced.clear()


def _tear_write(offset: int, data: bytes, choice: random.Random) -> bytes:
    """Return what a power failure leaves of a write: a beginning, or all but one sector, which reads as zeros."""
    if choice.random() < 0.7:
        return data[: choice.randint(0, len(data))]
    end = offset + len(data)
    start = min(max(offset, choice.randrange(offset, end) // SECTOR_BYTES * SECTOR_BYTES), end - 1)
    stop = min(end, start // SECTOR_BYTES * SECTOR_BYTES + SECTOR_BYTES)
    return data[: start - offset] + bytes(stop - start) + data[stop - offset :]


def no_fault(_operation: str, _name: str) -> int | None:
    """Inject no error. This is the default for `SimDisk.fault`."""
    return None


class SimDisk:
    """The data directory of one replica: a `callboard.consensus.disk.Disk`."""

    def __init__(self, files: Mapping[str, bytes] | None = None) -> None:
        """Create a disk on which `files` are already durable."""
        self._names = {name: _File(name, bytearray(data), data) for name, data in (files or {}).items()}
        self._durable_names = dict(self._names)
        self._unsynced_names: list[tuple[str, _File | None]] = []
        self._crash_at: int | None = None
        self.dead = False
        self.writes = 0
        """Changes so far: writes, syncs, and changes of names."""
        self.fault: Callable[[str, str], int | None] = no_fault
        """Maps (method name, file name) to the errno to inject, or None."""
        self.failed = False
        """Whether an operation failed since the process started."""

    # -- faults

    def crash_after(self, writes: int) -> None:
        """Crash the process partway through a change, after `writes` more have completed."""
        self._crash_at = self.writes + writes

    def disarm(self) -> None:
        """Cancel the crash that `crash_after` asked for."""
        self._crash_at = None

    def fail_next(self, operation: str, number: int) -> None:
        """Fail the next `operation` with errno `number`."""

        def fault(name: str, _file: str) -> int | None:
            if name != operation:
                return None
            self.fault = no_fault
            return number

        self.fault = fault

    def kill(self) -> None:
        """Raise `SimulatedCrash` on all I/O until `revive`."""
        self.dead = True
        self._crash_at = None

    def revive(self, *, power_lost: bool, choice: random.Random) -> None:
        """Make the disk usable for the restarted process."""
        if power_lost:
            self._lose_power(choice)
        self.dead = self.failed = False
        self._crash_at = None

    def damage(self, name: str) -> None:
        """Change a byte in the middle of a file, as a failing medium does."""
        file = self._get_file(name)
        file.content[len(file.content) // 2] ^= 0x55
        file.durable = bytes(file.content)

    def read_durable(self, name: str) -> bytes:
        """Return the part of a file that survives any power failure. It is empty unless the name is durable too."""
        file = self._durable_names.get(name)
        return b"" if file is None else file.durable

    def _lose_power(self, choice: random.Random) -> None:
        names = dict(self._durable_names)
        for name, file in self._unsynced_names[: choice.randint(0, len(self._unsynced_names))]:
            if file is None:
                names.pop(name, None)
            else:
                names[name] = file
        self._names = names
        self._durable_names = dict(names)
        self._unsynced_names.clear()
        for name, file in sorted(names.items()):
            file.name = name
            file.lose_power(choice)

    def _begin(self, operation: str, name: str) -> None:
        if self.dead:
            raise SimulatedCrash
        number = self.fault(operation, name)
        if number is not None:
            self.failed = True
            raise OSError(number, os.strerror(number), name)

    def _change(self, operation: str, name: str) -> bool:
        """Count one change. Returns whether the process dies in the middle of it."""
        self._begin(operation, name)
        self.writes += 1
        return self._crash_at is not None and self.writes > self._crash_at

    def _die(self) -> None:
        self.dead = True
        raise SimulatedCrash

    # -- names

    def list_files(self) -> list[str]:
        """See `Disk`."""
        return sorted(self._names)

    def rename(self, old: str, new: str) -> None:
        """See `Disk`."""
        file = self._get_file(old)
        if self._change("rename", new):
            self._die()
        del self._names[old]
        file.name = new
        self._names[new] = file
        # One entry for the new name first: a rename never loses both names.
        self._unsynced_names += [(new, file), (old, None)]

    def remove(self, name: str) -> None:
        """See `Disk`."""
        self._get_file(name)
        if self._change("remove", name):
            self._die()
        del self._names[name]
        self._unsynced_names.append((name, None))

    def sync_directory(self) -> None:
        """See `Disk`."""
        if self._change("sync_directory", ""):
            self._die()
        self._durable_names = dict(self._names)
        self._unsynced_names.clear()

    # -- contents

    def read(self, name: str) -> bytes:
        """See `Disk`."""
        self._begin("read", name)
        return bytes(self._get_file(name).content)

    def create(self, name: str) -> SimHandle:
        """See `Disk`."""
        if self._change("create", name):
            self._die()
        file = self._names[name] = _File(name)
        self._unsynced_names.append((name, file))
        return SimHandle(self, file)

    def append(self, name: str) -> SimHandle:
        """Open an existing file for appending."""
        self._begin("append", name)
        return SimHandle(self, self._get_file(name))

    def write(self, file: _File, data: bytes) -> None:
        """Append to an open file. An error or crash leaves a partial write."""
        try:
            dies = self._change("write", file.name)
        except OSError:
            file.append(bytes(data[: len(data) // 3]))
            raise
        if dies:
            file.append(bytes(data[: len(data) // 2]))
            self._die()
        file.append(bytes(data))

    def sync(self, file: _File) -> None:
        """Make an open file's contents durable."""
        try:
            dies = self._change("sync", file.name)
        except OSError:
            file.dropped += file.unsynced
            raise
        if dies:
            self._die()
        file.sync()

    def _get_file(self, name: str) -> _File:
        if name not in self._names:
            raise FileNotFoundError(name)
        return self._names[name]


class SimHandle:
    """An open file of a `SimDisk`: a `callboard.consensus.disk.Handle`."""

    def __init__(self, disk: SimDisk, file: _File) -> None:
        self._disk = disk
        self._file = file

    def write(self, data: bytes) -> None:
        """See `Handle`."""
        self._disk.write(self._file, data)

    def sync(self) -> None:
        """See `Handle`."""
        self._disk.sync(self._file)

    def close(self) -> None:
        """See `Handle`."""
