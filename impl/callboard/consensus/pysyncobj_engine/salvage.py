"""Recovers the state from a stopped replica's data directory after a permanent loss of quorum.

The result is a backup, and not a group of one replica as with etcd's `--force-new-cluster`. Its restore starts a new
generation, so versions and fencing tokens stay unique even if the lost replicas were only partitioned.
"""

from pathlib import Path

from callboard.consensus.common import apply_safely
from callboard.consensus.interface import StateMachine
from callboard.consensus.pysyncobj_engine.codec import KIND_COMMAND
from callboard.consensus.pysyncobj_engine.identity import open_directory
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, read_log
from callboard.consensus.pysyncobj_engine.snapshots import SnapshotStore


def salvage(directory: Path, state_machine: StateMachine) -> tuple[int, bool]:
    """Replay the snapshot and log into a new state machine, without modifying them.

    Entries past the commit index are included, because a follower's commit index lags behind what the leader has
    acknowledged. The state may therefore include changes that were never acknowledged.

    Returns:
        The journal's modification time in Unix milliseconds, and whether its last frame is torn or truncated.

    Raises:
        EngineStartError: The directory is in use, corrupt, or not from this engine.
        ValueError: The state machine cannot read the snapshot.
    """
    with open_directory(directory) as (disk, own):
        if not own.formed:
            return 0, False
        base, entries, is_cut = read_log(disk, own.directory_id)
        if base.index:
            state_machine.restore(SnapshotStore(disk).load(base).state)
        for entry, index, _ in entries:
            if index > base.index and entry.startswith(KIND_COMMAND):
                apply_safely(state_machine, index, entry.removeprefix(KIND_COMMAND))
        return (directory / JOURNAL_FILE).stat().st_mtime_ns // 1_000_000, is_cut
