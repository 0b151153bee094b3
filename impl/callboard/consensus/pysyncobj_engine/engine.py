"""Runs one replica's `Core` in an event loop, and gives it the data directory and the links to the other replicas."""

import asyncio
import concurrent.futures
import logging
from collections.abc import Callable

from callboard.consensus.common import LeadershipFeed
from callboard.consensus.disk import RECOVER, Disk, RealDisk
from callboard.consensus.interface import (
    NOT_JOINED,
    ApplyResult,
    EngineFailed,
    EngineStartError,
    EngineStatus,
    Leadership,
    LeadershipObserver,
    NotApplied,
    OutcomeUnknown,
    ProposalError,
    ReadFailed,
    Replacement,
    StateMachine,
)
from callboard.consensus.pysyncobj_engine import replace, snapshots
from callboard.consensus.pysyncobj_engine.core import Core, CoreView, JoinState
from callboard.consensus.pysyncobj_engine.environment import Environment
from callboard.consensus.pysyncobj_engine.guards import RolledBackError
from callboard.consensus.pysyncobj_engine.identity import IDENTITY_FILE, Directory
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, JournalCorrupt
from callboard.consensus.pysyncobj_engine.options import PysyncobjOptions
from callboard.consensus.pysyncobj_engine.raft_library import require_supported_library
from callboard.consensus.pysyncobj_engine.transport import RaftLinks
from callboard.util.futures import await_shielded, resolve
from callboard.util.threads import DaemonWorker

logger = logging.getLogger(__name__)

DISK_STALL_S = 3.0
"""How long a sync may block the event loop. By then the other replicas have given up on this one."""


class PysyncobjEngine:
    """An `Engine` built on PySyncObj.

    Each disk sync blocks the event loop, for about a millisecond on an SSD and at most `DISK_STALL_S`. Startup fails if
    the snapshot or journal is corrupt. On losing leadership, proposals already in the log fail with `OutcomeUnknown`,
    and queued ones with `NotLeader`.
    """

    def __init__(
        self, options: PysyncobjOptions, state_machine: StateMachine, environment: Environment | None = None
    ) -> None:
        self.replica_id = options.replica_id
        self.limits = options.limits
        self._options = options
        self._state_machine = state_machine
        self._environment = environment or Environment()
        self._feed = LeadershipFeed()
        self._wake = asyncio.Event()
        self._unlock: Callable[[], None] | None = None
        self._disk: Disk | None = None
        self._directory: Directory | None = None
        self._links: RaftLinks | None = None
        self._core: Core | None = None
        self._ticker: asyncio.Task[None] | None = None
        self._failed: asyncio.Future[EngineFailed] | None = None
        self._disk_worker: DaemonWorker | None = None
        self._stalled_since_s: float | None = None
        self._eligible = True
        self._started = False
        self._stopped = False

    # ------------------------------------------------------------------ the contract

    @property
    def port(self) -> int:
        """The port on which this replica listens; 0 without peers or before start."""
        return self._links.port if self._links is not None else 0

    def leadership(self) -> Leadership:
        """See `Engine.leadership`."""
        return self._feed.current

    def observe_leadership(self, observer: LeadershipObserver) -> None:
        """See `Engine.observe_leadership`."""
        self._feed.observe(observer)

    def set_eligible(self, eligible: bool) -> None:
        """See `Engine.set_eligible`."""
        self._eligible = eligible
        self._run_guarded(lambda core: core.set_eligible(eligible))
        self._wake.set()

    def status(self) -> EngineStatus:
        """See `Engine.status`."""
        core = self._core
        return EngineStatus(
            engine="pysyncobj",
            replica_id=self.replica_id,
            leadership=self._feed.current,
            applied_index=core.applied_index if core is not None else 0,
            commit_index=core.commit_index if core is not None else 0,
            durable=True,
            peers_connected=core.connected_ids if core is not None and not self._stopped else (),
            details=tuple(self._collect_details()),
            problems=tuple(sorted(self._links.problems.items())) if self._links is not None else (),
            never_met=self._list_unseen_peers(),
            cluster_id=self._directory.identity.cluster_id if self._directory is not None else "",
            non_voting=self._directory is not None and self._directory.identity.joining,
            disk_stalled_s=self._measure_stall_s(),
            data_loss=self._explain_read_only(),
            syncs=core.journal.stats.syncs if core is not None else 0,
            sync_s=core.journal.stats.sync_s if core is not None else 0.0,
            last_syncs_s=min(core.journal.stats.last_s) if core is not None else 0.0,
        )

    def _measure_stall_s(self) -> float:
        return 0.0 if self._stalled_since_s is None else asyncio.get_running_loop().time() - self._stalled_since_s

    def _list_unseen_peers(self) -> tuple[str, ...]:
        identity = self._directory.identity if self._directory is not None else None
        if identity is None or identity.formed:
            return ()
        return tuple(sorted(set(identity.replicas) - set(identity.directories)))

    async def start(self) -> None:
        """Open the data directory and connect to the peers. See `Engine.start`."""
        if self._started:
            raise EngineStartError("this engine was already started: build a new one")
        self._started = True
        require_supported_library()
        options = self._options
        options.check()
        if self._failed is None:  # `wait_failed` may already have created it
            self._failed = asyncio.get_running_loop().create_future()
        peer_ids = tuple(peer.replica_id for peer in options.peers)
        self._directory, self._disk, self._unlock = self._environment.open_directory(
            options.data_dir, options.replica_id, peer_ids
        )
        self._links = RaftLinks(options, self._directory, self, self._environment)
        try:
            self._build_core_if_formed()
            await self._links.start()
        except EngineStartError:
            await self._release()
            raise
        if isinstance(self._disk, RealDisk):  # a simulation must stay on one thread
            self._disk_worker = DaemonWorker("callboard-journal")
        self._ticker = asyncio.ensure_future(self._run())

    async def stop(self) -> None:
        """See `Engine.stop`."""
        if self._stopped:
            return
        self._stopped = True
        await self._release()

    def abort(self) -> None:
        """Close all links and files immediately, without waiting for tasks."""
        self._stopped = True
        if self._ticker is not None:
            self._ticker.cancel()
        if self._links is not None:
            self._links.abort()
        if self._stalled_since_s is None:
            if self._core is not None:
                self._core.close()
            if self._unlock is not None:
                self._unlock()
        elif self._disk_worker is not None and self._core is not None and self._unlock is not None:
            # The stalled write may still land, so no successor may open the directory before it returns.
            self._disk_worker.submit(self._core.journal.close)
            self._disk_worker.submit(self._unlock)
        if self._disk_worker is not None:
            self._disk_worker.close()
        self._feed.publish(Leadership(leader=None, term=self._feed.current.term, is_local=False))

    async def wait_failed(self) -> EngineFailed:
        """See `Engine.wait_failed`."""
        if self._failed is None:
            self._failed = asyncio.get_running_loop().create_future()
        return await await_shielded(self._failed)

    async def propose(self, command: bytes, *, timeout_ms: int) -> ApplyResult:
        """See `Engine.propose`."""
        core = self._core
        if core is None or self._stopped:
            raise NotApplied("the engine is not running, or its group has not formed yet")
        if loss := self._explain_read_only():
            raise NotApplied(loss)
        future: asyncio.Future[ApplyResult | ProposalError] = asyncio.get_running_loop().create_future()
        proposal = core.propose(command, lambda outcome: resolve(future, outcome))
        self._wake.set()
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                outcome = await future
        except TimeoutError:
            if core.withdraw(proposal):
                raise NotApplied(f"not proposed within {timeout_ms} ms") from None
            raise OutcomeUnknown(f"not committed within {timeout_ms} ms") from None
        except asyncio.CancelledError:
            core.withdraw(proposal)
            raise
        if isinstance(outcome, ProposalError):
            raise outcome
        return outcome

    async def read_barrier(self, *, timeout_ms: int) -> int:
        """See `Engine.read_barrier`."""
        core = self._core
        if core is None or self._stopped:
            raise ReadFailed("the engine is not running, or its group has not formed yet")
        if self._feed.current.is_local and self._explain_read_only():
            # No other replica can be ahead. A barrier entry could trigger a snapshot, whose failure stops the engine.
            return core.applied_index
        future: asyncio.Future[int | ReadFailed] = asyncio.get_running_loop().create_future()
        ticket = core.read_barrier(lambda outcome: resolve(future, outcome))
        self._wake.set()
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                outcome = await future
        except TimeoutError:
            raise ReadFailed(f"not confirmed within {timeout_ms} ms") from None
        finally:
            ticket.cancel()
        if isinstance(outcome, ReadFailed):
            raise outcome
        return outcome

    # ------------------------------------------------------------------ replacing a lost directory

    def propose_replacement(self, replica_id: str) -> Replacement:
        """See `SupportsReplacement.propose_replacement`."""
        directory, core = self._directory, self._core
        if directory is None or core is None or self._stopped:
            raise EngineStartError("the engine is not running, or its group has not formed yet")
        own = directory.identity
        ticket = replace.propose_ticket(own, replica_id, core.commit_index)
        present = replace.find_accepted_ticket(own, replica_id, core.commit_index)
        return Replacement(
            own.peer_set, core.commit_index, replace.encode_ticket(ticket), replace.encode_ticket(present)
        )

    def accept_replacement(self, ticket: str) -> bool:
        """Accept the ticket, then reset peer state and reconnect as after a restart. See `SupportsReplacement`."""
        directory, core, links = self._directory, self._core, self._links
        if directory is None or core is None or links is None or self._stopped:
            raise EngineStartError("the engine is not running, or its group has not formed yet")
        decided = replace.decode_ticket(ticket)
        changed = replace.apply_ticket(directory.identity, decided)
        if changed is None:
            return False
        try:
            directory.replace_identity(changed)
        except OSError as error:  # the directory may have either identity now
            failure = EngineFailed(f"the disk failed: {error}")
            self._fail(failure)
            raise EngineStartError(str(failure)) from error
        links.drop_links()
        self._run_guarded(lambda running: running.forget_peers())
        logger.warning("replica %s now has a new data directory; its old one will be rejected", decided.replica_id)
        return True

    # ------------------------------------------------------------------ link events

    def on_link_up(self, peer_id: str) -> None:
        """Form the group if possible, and report the new link to the core."""
        self._form_group()
        self._run_guarded(lambda core: core.on_connected(peer_id))

    def on_link_down(self, peer_id: str) -> None:
        """Report a lost link to the core."""
        self._run_guarded(lambda core: core.on_disconnected(peer_id))

    def on_message(self, peer_id: str, payload: bytes) -> None:
        """Pass a peer's message to the core, unless the disk is stalled."""
        if self._stalled_since_s is not None:
            return  # the worker is using the journal; Raft resends lost messages
        self._run_guarded(lambda core: core.receive(peer_id, payload))
        self._wake.set()

    # ------------------------------------------------------------------ internals

    def inspect(self) -> CoreView | None:
        """Return `Core.inspect()`, or None until the group has formed."""
        return None if self._core is None else self._core.inspect()

    def compact_now(self) -> None:
        """Write a snapshot soon, whatever the size of the log."""
        if self._core is not None:
            self._core.compact_now()
            self._wake.set()

    def _form_group(self) -> None:
        try:
            self._build_core_if_formed()
        except EngineStartError as error:
            self._fail(EngineFailed(str(error)))

    def _build_core_if_formed(self) -> None:
        """Build the core once the group has formed."""
        if self._core is not None or self._stopped:
            return
        directory, options = self._directory, self._options
        assert directory is not None
        assert self._disk is not None
        assert self._links is not None
        identity = directory.identity
        if not identity.formed:
            return
        try:
            self._core = Core(
                options.replica_id,
                tuple(peer.replica_id for peer in options.peers),
                disk=self._disk,
                state_machine=self._state_machine,
                send=self._links.send,
                clock=asyncio.get_running_loop().time,
                generator=self._environment.random,
                directory_id=identity.directory_id,
                settings=options.settings,
                limits=options.limits,
                congested=self._links.is_congested,
                leadership_changed=self._feed.publish,
                joining=JoinState(identity.floor_index, directory.end_joining) if identity.joining else None,
                trace=self._environment.trace,
            )
        except EngineStartError as error:
            remedy = f"; {RECOVER}" if isinstance(error, JournalCorrupt) else ""
            raise EngineStartError(f"{error}{remedy} [{options.data_dir}]") from error
        self._core.set_eligible(self._eligible)

    async def _run(self) -> None:
        try:
            await self._tick_forever()
        except Exception as error:
            # Fail, because without ticks the replica would look alive and do nothing.
            logger.exception("the engine's task crashed")
            self._fail(EngineFailed(f"unexpected {type(error).__name__}: {error}"))

    async def _tick_forever(self) -> None:
        loop = asyncio.get_running_loop()
        tick_s = self._options.settings.heartbeat_ms / 3 / 1000
        while not self._stopped:
            self._wake.clear()
            self._form_group()
            await self._sync_journal()
            self._run_guarded(_tick)
            if self._core is not None and self._core.busy:
                self._wake.set()
            timer = loop.call_later(tick_s, self._wake.set)
            try:
                await self._wake.wait()
            finally:
                timer.cancel()
            # First let all ready tasks deliver their messages and proposals, so that these share one sync.
            await asyncio.sleep(0)

    async def _sync_journal(self) -> None:
        """Sync on the worker thread. If the disk stalls, withdraw from the group until the sync returns.

        The core is not thread-safe, so the event loop normally blocks meanwhile. During a stall it runs again, to
        report the stall and to let the process stop, but the core gets no messages and no ticks.
        """
        if self._stopped or self._disk_worker is None or self._core is None or not self._core.journal.dirty:
            return
        started_s, sync = asyncio.get_running_loop().time(), self._disk_worker.submit(self._persist)
        try:
            if concurrent.futures.wait([sync], DISK_STALL_S).not_done:
                logger.error(
                    "the disk of %s is stalled: this replica cannot acknowledge writes", self._options.data_dir
                )
                self._stalled_since_s = started_s
                self._run_guarded(Core.forget_peers)
                await asyncio.wrap_future(sync)
                logger.warning("the disk recovered after %.1f s", self._measure_stall_s())
                self._stalled_since_s = None
            sync.result()
        except OSError as error:
            self._stalled_since_s = None
            self._fail(EngineFailed(f"the disk failed: {error}"))

    def _persist(self) -> None:
        """Sync the journal. A replica with peers fails if it has lost a file, since they can restore its data.

        Raises:
            OSError: The sync failed, or a file was lost.
        """
        assert self._core is not None
        self._core.journal.sync()
        if self._options.peers and (loss := self._find_lost_file()):
            raise OSError(f"{loss}, so replace this replica (see `callboard replica --help`)")

    def _explain_read_only(self) -> str:
        """Return why a replica without peers rejects changes. It keeps running: its memory is the only copy left."""
        if self._options.peers or self._stalled_since_s is not None or not (loss := self._find_lost_file()):
            return ""
        return (
            f"{loss}, so changes cannot be saved and leases are not renewed: run `callboard backup` before any restart"
        )

    def _find_lost_file(self) -> str:
        """Describe a file that a restart would miss, if any. Writes to a deleted file succeed, but are lost."""
        if self._core is None or not isinstance(self._disk, RealDisk):
            return ""
        base = self._core.journal.base
        for name in (JOURNAL_FILE, IDENTITY_FILE, *([snapshots.file_name(base)] if base.index else [])):
            path = self._options.data_dir / name
            try:
                if not path.exists() or (name == JOURNAL_FILE and self._disk.was_replaced(name)):
                    return f"{path} was deleted or replaced"
            except OSError as error:
                return f"{path} is inaccessible ({error.strerror})"
        return ""

    def _run_guarded(self, action: Callable[[Core], None]) -> None:
        core = self._core
        if core is None or self._stopped:
            return
        try:
            action(core)
        except RolledBackError as failure:
            assert self._directory is not None
            try:
                self._directory.mark_rolled_back(str(failure))
            except OSError as error:
                logger.error("cannot record the rollback, so the next start may not detect it: %s", error)
            self._fail(failure)
        except EngineFailed as failure:
            self._fail(failure)

    def _fail(self, failure: EngineFailed) -> None:
        if self._failed is not None and not self._failed.done():
            self._failed.set_result(failure)
        self.abort()

    async def _release(self) -> None:
        self.abort()
        if self._links is not None:
            await self._links.close()
        if self._ticker is not None:
            await asyncio.gather(self._ticker, return_exceptions=True)

    def _collect_details(self) -> list[tuple[str, str]]:
        details: list[tuple[str, str]] = []
        if self._directory is not None:
            identity = self._directory.identity
            details += [
                ("cluster_id", identity.cluster_id or NOT_JOINED),
                ("peer_set", str(identity.peer_set)),
                ("directory_id", identity.directory_id),
                ("role_in_group", "joining without a vote" if identity.joining else "full member"),
            ]
        if self._core is not None:
            journal = self._core.journal
            details += [
                ("log_entries", str(len(journal))),
                ("log_bytes", str(journal.entry_bytes)),
                ("snapshot_index", str(journal.base.index)),
            ]
            if journal.durable_vote is not None:
                term, voted_for = journal.durable_vote
                details += [("vote_term", str(term)), ("voted_for", voted_for or "nobody")]
        return details


def _tick(core: Core) -> None:
    core.tick()
