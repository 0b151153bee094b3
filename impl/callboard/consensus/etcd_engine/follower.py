"""Applies the log in etcd to the state machine: a snapshot, the entries after it, then new ones from a watch."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import aclosing

from callboard.consensus.common import apply_safely
from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable, HistoryCompacted
from callboard.consensus.etcd_engine.layout import CorruptRecord, Keys, LogEntry, decode, end_of
from callboard.consensus.etcd_engine.snapshots import read_manifest, read_snapshot
from callboard.consensus.interface import StateMachine

logger = logging.getLogger(__name__)

LOAD_TIMEOUT_MS = 10_000
PAGE_ENTRIES = 32
"""This many entries of the maximum size (1 MiB) fit within the client's message limit."""
WATCH_PATIENCE_S = 0.3
"""How long a reader waits for the watch to deliver an entry, before it reads the log itself."""
REWATCH_PAUSE_S = 0.2
REJECTED_PAUSE_S = 2.0
"""Added to that pause if etcd has rejected the watch."""

EntryObserver = Callable[[LogEntry, Sequence[object]], None]


class LogFollower:
    """Applies every committed command once, in order. Entries come from the watch, reads and local proposals."""

    def __init__(self, client: EtcdClient, keys: Keys, state_machine: StateMachine, on_entry: EntryObserver) -> None:
        self._client = client
        self._keys = keys
        self._state_machine = state_machine
        self._on_entry = on_entry
        self.applied_index = 0
        """Position of the last command that the state machine has applied."""
        self._commit_index = 0
        self._revision = 0
        self._loading = asyncio.Lock()
        self._progress = asyncio.Event()
        self.snapshot_index = 0
        """Position of the newest snapshot that this replica read or wrote."""

    @property
    def commit_index(self) -> int:
        """The highest position known to be committed."""
        return max(self._commit_index, self.applied_index)

    def note_head(self, index: int) -> None:
        """Record that the log is committed at least up to `index`."""
        self._commit_index = max(self._commit_index, index)

    def offer(self, entry: LogEntry) -> bool:
        """Apply `entry` if it is next, and ignore it if it is old. Return False if earlier entries are missing."""
        if entry.last_index <= self.applied_index:
            return True
        if entry.first_index != self.applied_index + 1:
            return False
        results = []
        for index, command in enumerate(entry.commands, start=entry.first_index):
            self.applied_index = index
            results.append(apply_safely(self._state_machine, index, command))
        self._on_entry(entry, results)
        self._announce_progress()
        return True

    async def load(self) -> None:
        """Catch up by reading any newer snapshot and then the remaining log.

        Raises:
            EtcdError: etcd cannot be read.
            CorruptRecord: A key has an invalid value, or log entries are missing.
        """
        async with self._loading:
            await self._load_snapshot()
            # A snapshot may replace the entries in between. It covers the gap, so each repetition applies more.
            while not await self._load_log():
                missing = self.applied_index + 1
                await self._load_snapshot()
                if self.applied_index < missing:
                    raise CorruptRecord(
                        f"the log under {self._keys.prefix} lacks position {missing}, and no snapshot covers it"
                    )

    async def catch_up(self, index: int) -> None:
        """Wait until `index` is applied, falling back to `load` if the watch is slow. Errors from `load` propagate."""
        self.note_head(index)
        while self.applied_index < index:
            progress = self._progress
            try:
                async with asyncio.timeout(WATCH_PATIENCE_S):
                    await progress.wait()
            except TimeoutError:
                if not self._loading.locked():
                    await self.load()

    async def wait_for(self, index: int) -> None:
        """Wait passively until `index` is applied."""
        while self.applied_index < index:
            await self._progress.wait()

    async def run(self) -> None:
        """Follow the log until cancelled, resuming after disconnects and reloading after compaction.

        Raises:
            CorruptRecord: A key has an invalid value, or log entries are missing.
            WrongEtcd: An endpoint belongs to another cluster, or etcd was rolled back.
        """
        while True:
            try:
                await self._watch()
            except HistoryCompacted as error:
                logger.info("%s; reading the log instead", error)
                await self._reload()
            except EtcdUnreachable as error:
                logger.debug("the log watch failed, resuming after revision %d: %s", self._revision, error)
            except EtcdRejected as error:
                logger.warning("etcd rejected the log watch, retrying: %s", error)
                await asyncio.sleep(REJECTED_PAUSE_S)
            await asyncio.sleep(REWATCH_PAUSE_S)

    async def learn_snapshot(self) -> None:
        """Update `snapshot_index` from the manifest, which another replica may have written.

        Raises:
            EtcdError: etcd cannot be read.
            CorruptRecord: The manifest is invalid.
        """
        found = await read_manifest(self._client, self._keys, timeout_ms=LOAD_TIMEOUT_MS)
        if found is not None:
            self.snapshot_index = max(self.snapshot_index, found[0].index)

    async def _watch(self) -> None:
        """Watch the log from the first unseen revision until the stream fails."""
        start, end = self._keys.log, end_of(self._keys.log)
        async with aclosing(self._client.watch(start, end, self._revision + 1, deletions=False)) as replies:
            async for reply in replies:
                for event in reply.events:
                    entry = decode(LogEntry, event.kv.key, event.kv.value)
                    self.note_head(entry.last_index)
                    if not self.offer(entry):
                        await self.load()
                    self._revision = max(self._revision, event.kv.mod_revision)

    async def _reload(self) -> None:
        try:
            await self.load()
        except (EtcdUnreachable, EtcdRejected) as error:
            logger.warning("cannot read the log, retrying: %s", error)

    async def _load_snapshot(self) -> None:
        """Restore the newest snapshot if the log entries before it may be gone."""
        found = await read_snapshot(self._client, self._keys, newer_than=self.applied_index, timeout_ms=LOAD_TIMEOUT_MS)
        if found is None or found.manifest.index <= self.applied_index:
            return
        try:
            self._state_machine.restore(found.content)
        except ValueError as error:
            raise CorruptRecord(
                f"the snapshot at position {found.manifest.index} cannot be restored: {error}"
            ) from None
        self.applied_index = self.snapshot_index = found.manifest.index
        self._announce_progress()

    async def _load_log(self) -> bool:
        """Read and apply the remaining entries, page by page.

        Entries are immutable and sorted by position, so the last page completes the log up to that page's revision.

        Returns:
            False if the log has a gap.
        """
        while True:
            start = self._keys.entry(self.applied_index + 1)
            page = await self._client.range(
                start, end_of(self._keys.log), limit=PAGE_ENTRIES, timeout_ms=LOAD_TIMEOUT_MS
            )
            for kv in page.kvs:
                if not self.offer(decode(LogEntry, kv.key, kv.value)):
                    return False
            if not page.more:
                self._revision = max(self._revision, page.header.revision)
                return True

    def _announce_progress(self) -> None:
        progress, self._progress = self._progress, asyncio.Event()
        progress.set()
