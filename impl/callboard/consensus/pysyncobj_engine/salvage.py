"""Reads the state out of the data directory of a stopped replica, whose group has lost its quorum for good."""

from __future__ import annotations

from pathlib import Path

from callboard.consensus.common import apply_safely
from callboard.consensus.interface import StateMachine
from callboard.consensus.pysyncobj_engine.codec import KIND_COMMAND
from callboard.consensus.pysyncobj_engine.identity import open_directory
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, read_log
from callboard.consensus.pysyncobj_engine.snapshots import SnapshotStore


def salvage(directory: Path, state_machine: StateMachine) -> tuple[int, bool]:
    """Feed snapshot and log to a new state machine, and change no file. Returns when the replica last wrote its log, in
    milliseconds since 1970, and whether the journal ends within a write: by a crash, or because the file was cut.

    All entries count, also those behind the commit index: a follower learns that index later than the leader
    acknowledges the entry. So the state may have a last change whose proposer never learnt the outcome.

    Raises:
        EngineStartError: the directory is in use, damaged, or none of this engine.
        ValueError: the state machine cannot read the snapshot.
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
