"""Starts an epoch when this replica is elected, and ends it when the replica is deposed or stops."""

import asyncio
from collections.abc import Callable

from attrs import define, field

from callboard.consensus.interface import Engine, Leadership, ProposalError
from callboard.core.fitness import CommitTimer
from callboard.server.dapr.runner import SidecarRunner
from callboard.server.failing_work import FailingWork
from callboard.server.group import GroupView
from callboard.server.hosts.driver import LeaderRunner
from callboard.server.leader.epoch import LeaderEpoch
from callboard.server.leader_address import resolve_own_address
from callboard.server.logs import get_logger
from callboard.server.metrics import Metrics
from callboard.server.settings import ServerSettings
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.system import System
from callboard.transport.tls import CertificateReloader
from callboard.util.notifier import ChangeNotifier

log = get_logger(__name__)

SHUTTING_DOWN = "placement server is shutting down"


def format_not_leader(replica_id: str) -> str:
    """Return Dapr's not-a-leader message, which makes sidecars try the next address."""
    return f"node id={replica_id} is not a leader. Only the leader can serve requests"


@define(eq=False, repr=False, slots=False)
class EpochManager:
    """Owns the current `LeaderEpoch`. Calls `on_halt` with the reason if an epoch cannot be started."""

    _settings: ServerSettings
    _engine: Engine
    _state_machine: ReplicatedStateMachine
    _group: GroupView
    _metrics: Metrics = field(kw_only=True)
    _system: System = field(kw_only=True)
    _certificates: CertificateReloader | None = field(kw_only=True)
    _failing: FailingWork = field(kw_only=True)
    _on_halt: Callable[[str], None] = field(kw_only=True)
    current: LeaderEpoch | None = field(init=False, default=None)
    commits: CommitTimer = field(init=False, factory=CommitTimer)
    stopped: bool = field(init=False, default=False)
    """Whether the server is shutting down: no epoch starts, and services reject new streams."""
    _starting_epoch: asyncio.Task[None] | None = field(init=False, default=None)
    _term_of_epoch: int = field(init=False, default=-1)
    changes: ChangeNotifier = field(init=False, factory=ChangeNotifier)
    """Notified when the route to the leader may have changed: its identity, its address or its epoch."""

    def leads(self) -> bool:
        """Whether this replica serves hosts as leader."""
        return self.current is not None

    def stop(self) -> None:
        """End the current epoch and start no other. Idempotent."""
        self.stopped = True
        self._end_epoch("UNAVAILABLE", SHUTTING_DOWN)

    def on_leadership(self, leadership: Leadership) -> None:
        """Start an epoch if the engine has elected this replica, and end the current one if it no longer leads."""
        if leadership.is_local and (self.stopped or leadership.term == self._term_of_epoch):
            return
        if self.current is not None and self._group.state.successor is None:
            self._metrics.leadership_lost.inc()
        self._end_epoch("FAILED_PRECONDITION", format_not_leader(self._settings.replica_id))
        if leadership.is_local:
            self._term_of_epoch = leadership.term
            self._starting_epoch = asyncio.ensure_future(self._start_epoch())

    async def _start_epoch(self) -> None:
        while not self.stopped:
            try:
                address = resolve_own_address(self._settings, self._group.port)
                leader_epoch = await LeaderEpoch.start(
                    self._engine,
                    self._state_machine,
                    self._metrics,
                    self._settings,
                    self._on_deposed,
                    system=self._system,
                    certificates=self._certificates,
                    address=address,
                    failing=self._failing,
                    commits=self.commits,
                )
            except ProposalError:  # the proposer has logged it
                await asyncio.sleep(0.1)
                continue
            except Exception as error:
                log.exception("starting an epoch failed")
                # An elected replica that never serves would block the whole group.
                self._on_halt(f"starting an epoch failed: {error!r}")
                return
            if self._state_machine.state.epoch != leader_epoch.number:
                leader_epoch.close("FAILED_PRECONDITION", format_not_leader(self._settings.replica_id))
                continue
            self.current = leader_epoch
            self.changes.notify()
            self._metrics.leader_status.set(1)
            return

    def _on_deposed(self, reason: str) -> None:
        """End the current epoch, and start a new one if this replica is still elected."""
        log.info("deposed", reason=reason)
        self._end_epoch("FAILED_PRECONDITION", format_not_leader(self._settings.replica_id))
        if self._engine.leadership().is_local and not self.stopped:  # e.g. a former leader's StartEpoch landed late
            self._starting_epoch = asyncio.ensure_future(self._start_epoch())

    async def wait(self) -> LeaderEpoch:
        """Return this replica's epoch as soon as it leads. Cancel-safe."""
        while self.current is None:
            await self.changes.wait()
        return self.current

    def _end_epoch(self, code: str, text: str) -> None:
        """End the running or starting epoch and close its streams."""
        if self._starting_epoch is not None:
            self._starting_epoch.cancel()
        leader_epoch, self.current = self.current, None
        self.changes.notify()
        self._term_of_epoch = -1
        self._metrics.leader_status.set(0)
        if leader_epoch is not None:
            log.info("ended its epoch", epoch=leader_epoch.number, reason=text)
            leader_epoch.close(code, text)

    def runners(self) -> dict[str, SidecarRunner]:
        """Return the sidecar runners by namespace; empty on a follower."""
        return dict(self.current.runners) if self.current is not None else {}

    def leader_runners(self) -> dict[str, LeaderRunner]:
        """Return the host runners by namespace; empty on a follower."""
        return dict(self.current.leader_runners) if self.current is not None else {}
