"""Runs actor hosts as processes and reads their traces."""

import json
import os
import signal
import sqlite3
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from harness.cluster.processes import DEADLINE_S, HOST, Process, ProcessError

RUN = (sys.executable, "-m", "callboard.cli.main", "run", "--")
"""Starts a command under `callboard run`."""


class HostProcess(Process):
    """A host process, run from a module that accepts `--name`, `--listen`, `--trace` and `options`.

    With `has_parent`, `callboard run` supervises the host, and this object controls the supervisor.
    """

    def __init__(
        self,
        name: str,
        port: int,
        directory: Path,
        *,
        module: Sequence[str],
        options: Mapping[str, str],
        environment: Mapping[str, str] | None = None,
        has_parent: bool = False,
    ) -> None:
        self.address = f"{HOST}:{port}"
        self.trace_path = directory / f"{name}.jsonl"
        given = {"name": name, "listen": self.address, "trace": str(self.trace_path), **options}
        command = [sys.executable, "-m", *module, *(f"--{option}={value}" for option, value in given.items())]
        if has_parent:
            command = [*RUN, *command]
        self.has_parent = has_parent
        super().__init__(name, command, directory / f"{name}.log", environment)

    def trace(self, since_ns: int = 0) -> list[dict[str, Any]]:
        """Return the trace lines since `since_ns`, skipping any that a kill truncated."""
        found = []
        if self.trace_path.exists():
            for line in self.trace_path.read_bytes().splitlines():
                with suppress(ValueError):
                    found.append(json.loads(line))
        return [line for line in found if line.get("at_ns", since_ns) >= since_ns]

    def members(self) -> set[str]:
        """Return the names of the hosts that must be members while this process runs."""
        return {self.name}

    def crash(self) -> None:
        """Send SIGKILL to the host, but not to `callboard run`."""
        os.kill(child(self.pid) if self.has_parent else self.pid, signal.SIGKILL)
        self.wanted = False


def child(parent: int) -> int:
    """Return the pid of a child of `parent`."""
    for status in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # processes may exit during the scan
            if int(status.read_text().rpartition(")")[2].split()[1]) == parent:
                return int(status.parent.name)
    raise ProcessError(f"process {parent} has no child")


def demo_host(
    name: str,
    port: int,
    cluster: str,
    directory: Path,
    environment: Mapping[str, str] | None = None,
    *,
    has_parent: bool = False,
) -> HostProcess:
    """Return an unstarted `harness.demo.host` process. Hosts with the same `directory` share a state store."""
    options = {"cluster": cluster, "directory": str(directory)}
    module = ["harness.demo.host"]
    return HostProcess(
        name, port, directory, module=module, options=options, environment=environment, has_parent=has_parent
    )


@contextmanager
def store_locked(path: Path) -> Iterator[None]:
    """Hold a SQLite file's write lock, so that a host can be frozen without holding it.

    A host frozen with the lock would block every other user of the file, regardless of placement.
    """
    # Different threads may acquire and release the lock.
    with closing(
        sqlite3.connect(path, timeout=DEADLINE_S, isolation_level=None, check_same_thread=False)
    ) as connection:
        connection.execute("BEGIN IMMEDIATE")
        try:
            yield
        finally:
            connection.execute("ROLLBACK")
