"""A host's membership across incarnations: joining, rejoining, and the table that its client routes by.

A host rejoins by itself, because it often runs in a web server's worker, where nothing awaits `stopped()`. It does so
even if another process has taken its name: containers that share a name would otherwise restart each other forever.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

from attrs import define, field

from callboard.core.hosts.connection import ConnectionEffect, ConnectionEvent, Welcomed
from callboard.core.hosts.host import HostPhase, HostProtocol
from callboard.core.hosts.host_events import Stopped
from callboard.core.state.slot_records import HostFault, HostRecord, describe_fault
from callboard.core.state.table_view import TableView
from callboard.core.state.tracing import TraceSink
from callboard.core.state.versions import Policy
from callboard.placement.claim import ClaimFactory
from callboard.placement.driver import HostRunner
from callboard.placement.watch import NOT_STARTED, WATCH_SILENCE_S, TableWatch
from callboard.protos.generated import host_pb2
from callboard.system import System
from callboard.transport.tls import CertificateReloader
from callboard.util.logs import get_logger
from callboard.util.notifier import ChangeNotifier
from callboard.util.tracebacks import sanitize_text

log = get_logger(__name__)

FAULT_LENGTH_MAX = 200


@define(eq=False, repr=False, slots=False, kw_only=True)
class Membership:
    """Keeps a host in its namespace. It is the client's `TableSource` and the runtime's `Placement`.

    Args:
        create_claim: Connects the membership to the host's state store, if it has one.
        watch: Supplies tables while the host is not a member.
        apply_effect: Receives the effects of the placement protocol.
        load: Returns the load to report with each lease renewal.
        on_loop_end: Awaited if the event loop shuts down before the host has stopped.
    """

    _namespace: str
    _policy: Policy
    _cluster: Sequence[str]
    _create_claim: ClaimFactory | None
    _certificates: CertificateReloader | None
    _system: System
    _watch: TableWatch
    _apply_effect: Callable[[ConnectionEffect], None]
    _load: Callable[[], host_pb2.Load]
    _on_loop_end: Callable[[], Awaitable[None]]
    slot_bits: int = field(init=False, default=0)
    is_debugged: bool = field(init=False, default=False)
    _is_expected: bool = field(init=False, default=False)
    _runner: HostRunner | None = field(init=False, default=None)
    _rejoin_task: asyncio.Task[None] | None = field(init=False, default=None)
    failure: Stopped | None = field(init=False, default=None)
    _over: Stopped | None = field(init=False, default=None)
    """Why this host stopped permanently."""
    _ended: asyncio.Event = field(init=False, factory=asyncio.Event)
    _awaited: int = field(init=False, default=0)
    """How many tasks await `stopped`."""
    _changes: ChangeNotifier = field(init=False, factory=ChangeNotifier)
    _fault: str | None = field(init=False, default=None)
    """What the application has reported."""

    @contextmanager
    def expect_join(self) -> Iterator[None]:
        """Report the host as starting to waiting callers, and revert that if the block raises."""
        self._is_expected = True
        try:
            yield
        except BaseException:
            self._is_expected = False
            raise

    async def start(self, record: HostRecord) -> None:
        """Join, and keep rejoining in the background. Raises HostRefusedError."""
        trace = self._system.trace(f"host {record.name}")
        await self._join(record, trace)
        self._rejoin_task = asyncio.ensure_future(self._supervise(record, trace))

    async def _join(self, record: HostRecord, trace: TraceSink | None) -> None:
        self._runner = HostRunner(
            cluster=self._cluster,
            namespace=self._namespace,
            policy=self._policy,
            record=record,
            apply_effect=self._follow,
            load=self._report_load,
            create_claim=self._create_claim,
            certificates=self._certificates,
            system=self._system,
            trace=trace,
            cluster_id=self.cluster_id,
        )
        await self._runner.start()

    async def _supervise(self, record: HostRecord, trace: TraceSink | None) -> None:
        """Run `_rejoin`, and stop the host if the event loop cancels all tasks while it is still running."""
        try:
            await self._rejoin(record, trace)
        except asyncio.CancelledError:
            if self._rejoin_task is not None:
                await asyncio.sleep(0)  # a task with `async with` may have been cancelled too, and stops the host
            if self._rejoin_task is not None:
                text = "the event loop ended before this host left; its actors are unavailable until its lease expires"
                log.warning(text, host=record.name, advice="use `async with`, or await `leave`")
                self._rejoin_task = None
                await self._on_loop_end()
            raise

    async def _rejoin(self, record: HostRecord, trace: TraceSink | None) -> None:
        """Rejoin once the process that took this host's name has left.

        If the host can never rejoin, notify or terminate the program, which would otherwise look healthy.
        """
        stopped = await self.runner.stopped()
        while stopped.replaced:
            while self.view is None or any(each.name == record.name for each in self.view.hosts.values()):
                await self.changed(WATCH_SILENCE_S)
            await self.runner.stop()
            try:
                await self._join(record, trace)
                stopped = await self.runner.stopped()
            except Exception as error:  # noqa: BLE001  # every failure must reach the program
                stopped = self.runner.connection.over or Stopped(str(error) or repr(error))
        self.failure = stopped
        self._end(stopped)
        if not self._awaited:
            text = "this host can never rejoin; sending SIGTERM to its process"
            log.error(text, host=record.name, reason=stopped.reason)
            self._system.end_process()

    def _end(self, stopped: Stopped) -> None:
        self._over = self._over or stopped
        self._ended.set()

    async def leave(self, timeout_ms: int, *, has_crashed: bool = False) -> bool:
        """Release all slots and deregister. Returns whether all turns ended within `timeout_ms`."""
        done = await self.runner.leave(timeout_ms, has_crashed=has_crashed)
        if self.runner.connection.over is not None:
            self._end(self.runner.connection.over)
        return done

    async def stop_rejoining(self) -> None:
        """Cancel the task that rejoins. Idempotent."""
        task, self._rejoin_task = self._rejoin_task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def stop(self) -> None:
        """Disconnect from the placement service without deregistering. Idempotent."""
        await self.stop_rejoining()
        if self._runner is not None:
            await self._runner.stop()

    async def stopped(self) -> Stopped:
        """Wait until this host has left the namespace permanently, and return the reason. Cancel-safe."""
        self._awaited += 1
        try:
            await self._ended.wait()
        finally:
            self._awaited -= 1
        assert self._over is not None
        return self._over

    @property
    def has_started(self) -> bool:
        """Whether the host has started joining."""
        return self._runner is not None

    @property
    def runner(self) -> HostRunner:
        """The runner that maintains the membership. Raises RuntimeError before `start`."""
        if self._runner is None:
            raise RuntimeError("the host is not started")
        return self._runner

    def get_contact(self) -> tuple[bool, int | None]:
        """Return whether a stream to a replica is open, and the remaining lease in milliseconds (None: unlimited)."""
        if self._runner is None:
            return False, 0
        return self._runner.connected, self.protocol.lease_remaining_ms(self._system.clock.now_ms())

    # -- health ------------------------------------------------------------------------------------------

    def report_fault(self, reason: str | None) -> None:
        """Tell the leader why the application cannot serve, or with None, that it can again. Any thread may call it."""
        before, self._fault = self._fault, None if reason is None else sanitize_text(reason[:FAULT_LENGTH_MAX])
        if self._runner is not None:
            self.protocol.has_application_fault = reason is not None
        if before is None and reason is not None:
            log.warning("the application reports a fault", reason=self._fault)
        elif before is not None and reason is None:
            log.warning("the application no longer reports a fault")

    def get_faults(self) -> tuple[str, tuple[HostFault, ...]]:
        """Return the fault for which the host is drained (empty if none), and those that it has found itself."""
        if self._runner is None:
            return "", ()
        reported = () if self._fault is None else (HostFault.APPLICATION,)
        return self.protocol.drained_for, (*self.protocol.health.faults, *reported)

    def explain_unready(self) -> str | None:
        """Return why the host cannot serve now, or None. Any thread may call it."""
        drained_for, faults = self.get_faults()
        if drained_for:
            return f"this host is drained automatically: {describe_fault(drained_for)}"
        if self.get_contact()[1] == 0:
            store = "" if self._create_claim is None else " or its state store"
            return f"this host has not joined, or has lost its lease{store}"
        return f"this host is faulty: {describe_fault(faults[0])}" if faults else None

    def _follow(self, effect: ConnectionEffect) -> None:
        if isinstance(effect, Welcomed):  # each incarnation has its own state machine
            self.protocol.has_application_fault = self._fault is not None
        self._apply_effect(effect)

    def _report_load(self) -> host_pb2.Load:
        load = self._load()
        if (fault := self._fault) is not None:
            load.problems.append(f"its application reports a fault: {fault!r}")
        return load

    # -- placement, for the runtime ----------------------------------------------------------------------

    @property
    def protocol(self) -> HostProtocol:
        """The state machine of the current incarnation."""
        assert self._runner is not None, "the host has started"
        return self._runner.connection.host

    def handle(self, event: ConnectionEvent) -> None:
        """Report an event to the state machine."""
        self.runner.handle(event)

    # -- tables, for the client --------------------------------------------------------------------------

    @property
    def view(self) -> TableView | None:
        """The latest placement table, which comes from the watch while this host is not a member."""
        if self._runner is None:
            return None
        protocol = self._runner.connection.host
        if self._watch.view is None or (protocol.view is not None and protocol.phase is HostPhase.RUNNING):
            return protocol.view
        return self._watch.view

    @property
    def incarnation(self) -> int:
        """The incarnation number assigned when this host joined, or 0 until then."""
        return 0 if self._runner is None else self._runner.connection.host.incarnation

    @property
    def cluster_id(self) -> str:
        """The cluster that this host belongs to; empty before it has reached one."""
        return "" if self._runner is None else self._runner.cluster_id

    def _is_member(self) -> bool:
        return self._runner is not None and self._runner.protocol.phase is HostPhase.RUNNING

    @property
    def last_error(self) -> str:
        """Why there is no table."""
        if not self._is_expected:
            return NOT_STARTED
        return "this host has not joined yet" if self._watch.last_error == NOT_STARTED else self._watch.last_error

    async def changed(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a new table. The client calls this before a retry.

        If this host is no longer a member, it starts watching tables like a `Router`.
        """
        if self._runner is None or self._is_member():
            await self._changes.wait(timeout_s)
            return
        self._watch.start(self.cluster_id)
        await self._watch.changed(timeout_s)

    def adopt_table(self) -> None:
        """Switch to the protocol's table (none after a change of cluster), and wake the calls that wait for one."""
        self._changes.notify()
        self._watch.cancel()
        self._watch.view = None  # otherwise this stale table would be used when the membership next ends
        if self.view is not None:
            self.slot_bits = self.view.slot_bits
            self.is_debugged = self.runner.for_development
