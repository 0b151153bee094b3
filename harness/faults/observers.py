"""Records tables, replica states, host traces, logs and process exits in the history."""

import asyncio
import logging
import re
import sqlite3
import time
import warnings
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from callboard.core.hosts.tables import patch
from callboard.core.state.table_view import TableError, empty_view
from callboard.core.state.versions import Policy
from callboard.placement.watch import WATCH
from callboard.protos.convert import PROTOCOL_VERSION, decode_delta
from callboard.protos.generated import host_pb2
from callboard.transport import StatusError, Transport
from harness.checkers.history import Recorder
from harness.checkers.placement import PLACEMENT
from harness.checkers.processes import LEAKS
from harness.cluster.processes import ServerProcess, open_channel
from harness.faults.cluster import FaultCluster
from harness.faults.postgres_log import read_access_log
from harness.faults.samples import ACTOR_TYPE, sample_view
from harness.faults.workload_host import COLUMNS, NAMESPACE, OWN_TYPES

RECONNECT_S = 0.3
POLL_S = 0.5
POLL_TIMEOUT_S = 1.5
PERIOD_S = 0.1
STALL_MS = 150
LOG_LINES_MAX = 50
BAD_LINE = re.compile(r"\[(error|critical|exception)|Z (ERROR|CRITICAL) |" + LEAKS.pattern, re.IGNORECASE)
TRACEBACK = re.compile(r"( *)(Traceback \(most recent call last\):)\n(?:\1[ +|].*\n)*")  # replicas indent all of it
CONFLICT = re.compile(r"(?m)^.*an actor raised an exception: .*\nTraceback .*\.VersionConflictError: .* has version .*")
"""How a host logs a turn whose write lost against that of a duplicate activation."""
SNAPSHOT = re.compile(r"installed the leader's snapshot of entry (\d+)")
REQUESTED = re.compile(r"(?m)^.*an actor raised an exception: .*\nTraceback .*\bPlannedError(: \d+)?$")
REPEATED = re.compile(r"(?m)^.*an actor raised an exception: .*\nTraceback .* could not delete its message, .*")
"""How a host logs the run of a message that a late commit had already applied."""
APPLICATION_ERROR = re.compile(
    rf"(?m)^.*an actor raised an exception: (?!.*\b({'|'.join(sorted(OWN_TYPES))})/).*\n"
    r"((?!\d{4}-\d\d-\d\dT).*\n)*"  # up to the next record
)
"""How a host logs an exception of an application's actor, with its causes. The workload decides whether it is a bug."""


async def observe(cluster: FaultCluster, recorder: Recorder) -> None:
    """Observe replicas, and what callers would see of the tables, until cancelled."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(watch_processes(cluster, recorder))
        for replica in cluster.replicas.values():
            tasks.create_task(poll(replica, recorder))
        for name, address in cluster.watches.items():
            tasks.create_task(watch_tables(address, name, recorder))


async def watch_tables(address: str, name: str, recorder: Recorder, transport: Transport | None = None) -> None:
    """Apply and record the tables that come from one address. Each connection counts as an incarnation.

    After a delta that does not apply, the watch keeps its old table. A router would hide that defect by reconnecting.
    """
    request = host_pb2.WatchRequest(namespace=NAMESPACE, protocol_version=PROTOCOL_VERSION).SerializeToString()
    connection = 0
    while True:
        connection, view = connection + 1, None
        async with open_channel(address, transport=transport) as channel:
            with suppress(StatusError), closing(channel.stream(WATCH)) as call:
                await call.write(request)
                await call.end_writing()
                while (message := await call.read()) is not None:
                    update = host_pb2.WatchUpdate.FromString(message)
                    if update.HasField("table"):
                        table = {"version": update.table.to_version, "digest": update.table.digest.hex()}
                        recorder.note("table", host=name, incarnation=connection, **table)
                        with suppress(TableError):
                            view = patch(view or empty_view(update.table.slot_bits), decode_delta(update.table))
                            recorder.note(PLACEMENT, process=name, serves=[], **sample_view(view))
        await asyncio.sleep(RECONNECT_S)


async def watch_processes(cluster: FaultCluster, recorder: Recorder) -> None:
    """Record unexpected process exits, and harness stalls, which extend the checkers' time bounds."""
    while True:
        record_exits(cluster, recorder)
        asleep = time.monotonic()
        await asyncio.sleep(PERIOD_S)
        late_ms = round((time.monotonic() - asleep - PERIOD_S) * 1000)
        if late_ms >= STALL_MS:
            recorder.note("stall", late_ms=late_ms)


async def poll(replica: ServerProcess, recorder: Recorder) -> None:
    """Record a replica's state periodically."""
    while True:
        if not replica.alive:
            recorder.note("replica", replica=replica.name, alive=False)
        with suppress(StatusError, TimeoutError):
            async with asyncio.timeout(POLL_TIMEOUT_S):
                status = await replica.status()
            fields = {name: getattr(status, name) for name in ("epoch", "generation", "applied_index")}
            fields["leads"] = status.leading
            vote = read_vote(dict(status.engine_details))
            digest = status.state_digest
            recorder.note("replica", replica=replica.name, alive=True, state_digest=digest, **fields, **vote)
        await asyncio.sleep(POLL_S)


def read_vote(details: dict[str, str]) -> dict[str, Any]:
    """Return the durable vote, if any. It is tied to the data directory, so a replacement starts without one."""
    if "vote_term" not in details:
        return {}
    return {
        "directory": details["directory_id"],
        "vote_term": int(details["vote_term"]),
        "voted_for": details["voted_for"],
    }


def record_exits(cluster: FaultCluster, recorder: Recorder) -> None:
    """Record each unrequested process exit once."""
    for process in cluster.processes():
        for ended in process.pop_unexpected_exits():
            recorder.note("process", name=process.name, what="exited", code=ended.code, expected=ended.expected)


def collect(cluster: FaultCluster, recorder: Recorder) -> None:
    """Add the store's access log, the host traces, logged errors and installed snapshots to the history."""
    record_exits(cluster, recorder)
    recorder.note("watched", processes=[process.name for process in cluster.processes() if process.started_ns])
    _collect_store(cluster, recorder)  # first: a rejection in a trace must follow the access that caused it
    lines = [line for process in (*cluster.hosts.values(), cluster.workload) if process for line in process.trace()]
    for line in sorted(lines, key=lambda line: int(line["at_ns"])):
        if line.get("actor", ACTOR_TYPE).partition("/")[0] == ACTOR_TYPE:  # the store's log lacks other types
            recorder.note(str(line.pop("kind")), **line)
    for process in (*cluster.replicas.values(), *cluster.hosts.values(), *cluster.agents.values()):
        if process.started_ns:
            has_application = bool(cluster.schedule.application)
            for bad in find_bad_lines(process.log_path, cluster.schedule.policy, has_application=has_application):
                recorder.note("log", process=process.name, line=bad)
    for replica in cluster.replicas.values():
        for index in SNAPSHOT.findall(replica.log_path.read_text(errors="replace")) if replica.started_ns else ():
            recorder.note("snapshot", replica=replica.name, index=int(index))


def _read_accesses(cluster: FaultCluster) -> Sequence[Sequence[Any]]:
    if cluster.postgres:
        return read_access_log(cluster.postgres)
    if not (path := cluster.directory / "state.db").exists():
        return []
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(f"SELECT {COLUMNS} FROM access ORDER BY number").fetchall()  # noqa: S608


def _collect_store(cluster: FaultCluster, recorder: Recorder) -> None:
    now_ns = time.monotonic_ns()  # read first: a pause before the next line then makes no save look late
    between_ns = time.time_ns() - now_ns
    for at_ms, actor, fence, accepted, access, host, incarnation, appended in _read_accesses(cluster):
        who = {"host": host, "incarnation": incarnation, "access": access, "appended": appended}
        at_ns = at_ms * 1_000_000 - between_ns
        recorder.note("store", at_ns=at_ns, actor=actor, fence=fence, accepted=bool(accepted), **who)


@contextmanager
def capture_caller_logs(path: Path, recorder: Recorder) -> Iterator[None]:
    """Log this process, which runs the callers, to `path`, and record its error lines on exit."""
    handler = logging.FileHandler(path)
    handler.setFormatter(logging.Formatter("%(asctime)s [%(levelname)s] %(name)s: %(message)s"))
    logging.getLogger().addHandler(handler)

    def show(message: Warning | str, category: type[Warning], filename: str, lineno: int, *_: object) -> None:
        # `logging.captureWarnings` would add the source line, and `find_bad_lines` would match that line too.
        logging.getLogger("py.warnings").warning("%s:%d: %s: %s", filename, lineno, category.__name__, message)

    try:
        with warnings.catch_warnings(action="default"):  # as in the other processes
            warnings.showwarning = show  # type: ignore[assignment]
            yield
    finally:
        logging.getLogger().removeHandler(handler)
        handler.close()
        for bad in find_bad_lines(path):
            recorder.note("log", process="callers", line=bad)


def find_bad_lines(path: Path, policy: Policy = Policy.EXCLUSIVE, *, has_application: bool = False) -> list[str]:
    """Return a log's error lines without stack frames. Signs of bugs come first, so truncation cannot hide them."""
    text = REQUESTED.sub("", TRACEBACK.sub(r"\2 ", path.read_text(errors="replace")))
    text = REPEATED.sub("", text)
    if has_application:
        text = APPLICATION_ERROR.sub("", text)
    lines = (CONFLICT.sub("", text) if policy is Policy.EVENTUAL else text).splitlines()
    found = [line for line in lines if BAD_LINE.search(line)]
    found.sort(key=lambda line: not LEAKS.search(line))
    return [line[:500] for line in found[:LOG_LINES_MAX]]
