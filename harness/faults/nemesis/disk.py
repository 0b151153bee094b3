"""Replica disk faults: lost unsynced writes, a full disk and a hung disk."""

import asyncio
import os
import resource
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from harness.cluster.processes import ServerProcess, kill_all, wait_until
from harness.cluster.programs import MissingProgramError
from harness.faults import witness
from harness.faults.nemesis.registry import Course, Nemesis, NoEffectError
from harness.faults.schedules import FaultSpec, Schedule
from harness.faults.world import World, join_names

SLOW_SYNC_MS = 60
UNSYNCED_DEADLINE_S = 20.0
LOST_BYTES_MAX = 6000
"""Only the tail is lost, since the kernel writes back older data first."""
ROOM_BYTES = 2000
SMALLEST_LIMIT = 24 * 1024
FULL_DEADLINE_S = 40.0
HANG_MS = 3_600_000


def journal_path(replica: ServerProcess) -> Path:
    """Return the file of the embedded engine's log."""
    return replica.data_dir / "journal"


def _require_journal(_spec: FaultSpec, schedule: Schedule) -> str:
    return "this fault needs the engine pysyncobj" if schedule.engine == "etcd" else ""


@Nemesis(
    hits="replicas",
    generate={"replicas": ("leader", "follower", "majority", "all")},
    restarts=True,
    find_problem=_require_journal,
)
async def tail_loss(spec: FaultSpec, world: World) -> Course:
    """Simulate a power failure: kill replicas and drop their unsynced journal writes.

    Syncs are slowed down first, so that there is unsynced data to lose (see `witness`).

    Yields:
        The targets, then the evidence.

    Raises:
        NoEffectError: All writes were already synced.
    """
    async with world.reserve(spec.target, world.cluster.replicas) as replicas:
        yield join_names(replicas)
        witnesses = {replica.name: world.cluster.witness_path(replica) for replica in replicas}

        def synced(replica: ServerProcess) -> int:
            return witness.synced_bytes(witnesses[replica.name], journal_path(replica))

        def behind() -> bool:
            return any(synced(replica) < journal_path(replica).stat().st_size for replica in replicas)

        async def caught() -> bool:
            """Stop the replicas while there is something to lose, before a sync ends."""
            if behind():
                await asyncio.gather(*(replica.suspend() for replica in replicas))
                if behind():
                    return True
                for replica in replicas:
                    replica.resume()
            return False

        for path in witnesses.values():
            witness.slow_down(path, SLOW_SYNC_MS)
        with suppress(TimeoutError):
            await wait_until(caught, deadline_s=UNSYNCED_DEADLINE_S, what="bytes that are not synced")
        kill_all(replicas)
        lost = {}
        for replica in replicas:
            witness.slow_down(witnesses[replica.name], 0)
            lost[replica.name] = lose_tail(journal_path(replica), synced(replica))
            replica.start()
        if not any(lost.values()):
            raise NoEffectError("all writes were already synced")
        yield ", ".join(f"{name} lost {count} bytes that it had not synced" for name, count in lost.items() if count)


def lose_tail(journal: Path, synced: int) -> int:
    """Truncate the unsynced tail and return the number of bytes lost."""
    size = journal.stat().st_size
    end = max(synced, size - LOST_BYTES_MAX)
    os.truncate(journal, end)
    return size - end


@Nemesis(
    hits="replicas",
    generate={"replicas": ("one", "follower", "leader")},
    durations_s=(15.0,),
    single=True,
    find_problem=_require_journal,
)
async def full_disk(spec: FaultSpec, world: World) -> Course:
    """Simulate a full disk with RLIMIT_FSIZE. The replica must exit and log the cause."""
    async with world.reserve(spec.target, world.cluster.replicas) as replicas:
        yield join_names(replicas)
        replica = replicas[0]
        # The limit applies to the log file too, so empty it for the duration of the fault.
        log = replica.log_path.read_bytes()
        os.truncate(replica.log_path, 0)
        replica.may_end = True
        try:
            limit = max(SMALLEST_LIMIT, journal_path(replica).stat().st_size + ROOM_BYTES)
            resource.prlimit(replica.pid, resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
            code = await replica.wait_exit(deadline_s=FULL_DEADLINE_S)
            if code == 0 or "the disk failed" not in replica.log_path.read_text():
                raise NoEffectError(f"exit code {code}\n{replica.log_tail()}")
            yield f"it stopped with exit code {code}: the disk failed"
        finally:
            replica.kill()
            replica.may_end = False
            replica.log_path.write_bytes(log + replica.log_path.read_bytes())


@Nemesis(hits="replicas", single=True, find_problem=_require_journal)
async def hung_disk(spec: FaultSpec, world: World) -> Course:
    """The replica's syncs do not return until the heal. Its /readyz must name the disk."""
    async with world.reserve(spec.target, world.cluster.replicas) as replicas:
        yield join_names(replicas)
        replica, path = replicas[0], world.cluster.witness_path(replicas[0])

        async def reports_stall() -> bool:
            with suppress(TimeoutError):
                return "stalled" in (await replica.http_get("/readyz"))[1]
            return False

        witness.slow_down(path, HANG_MS)
        try:
            await wait_until(reports_stall, what="/readyz names the stalled disk")
            yield "its /readyz names the stalled disk"
        finally:
            witness.slow_down(path, 0)


@contextmanager
def mount_small_disk(path: Path) -> Iterator[None]:
    """Mount an empty file system of 20 MiB at `path`. Raises MissingProgramError without root."""
    if os.getuid() != 0:
        raise MissingProgramError("no right to mount a small file system: run this as root")
    path.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20m", "tmpfs", str(path)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)
