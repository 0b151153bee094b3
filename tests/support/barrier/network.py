"""A model network for the barrier protocol, with old and new sidecars, slow links and faults.

`BarrierNetwork` applies the protocol's effects to model sidecars and records what was sent, written and acknowledged
(harness/checkers/rounds.py). It checks every step and raises `PropertyViolation` on a violation.
"""

from collections import deque
from collections.abc import Mapping
from unittest.mock import patch

from attrs import Factory, define, field

from callboard.core.dapr.barrier import BarrierNamespace
from callboard.core.dapr.events import (
    BarrierSettings,
    BarrierTick,
    BatchCommitted,
    BatchFailed,
    CloseSidecar,
    Effect,
    Event,
    HostOperation,
    MessageReceived,
    OrderWritten,
    Phase,
    ProposeBatch,
    RoundFinished,
    SendOrder,
    SidecarReport,
    StreamClosed,
    StreamOpened,
    TablesChanged,
)
from callboard.core.state.commands import RaiseGeneration
from callboard.core.state.sidecar_records import SidecarMember, SidecarNamespace
from harness.checkers.rounds import RoundChecker
from harness.checkers.violation import PropertyViolation
from tests.support.barrier.log import BarrierLog

SETTLING_STEPS_MAX = 100
Table = dict[str, tuple[str, ...]]


def _ignore_situation(_what: str) -> None:
    """Discard the checker's report that it reached a rare situation."""


def table_of(members: Mapping[str, SidecarMember]) -> Table:
    """Return each member's actor types, by name."""
    return {name: member.host.actor_types for name, member in members.items()}


@define
class Order:
    """An order in flight to a sidecar."""

    phase: Phase
    version: int
    table: Table | None


@define(eq=False)
class Sidecar:
    """A model of a sidecar process.

    With `heartbeats` it behaves like Dapr 1.16, which counts locks and repeats its report; otherwise like 1.18. Unlike
    the sidecars in harness/dapr, it reports an out-of-sequence order as a violation.
    """

    name: str
    types: tuple[str, ...]
    heartbeats: bool
    silent: bool = False
    gone: bool = False
    locks: int = 0
    last_phase: Phase | None = None
    current_version: int = -1
    installed_version: int = -1
    table: Table = Factory(dict)
    unlocked_types: tuple[str, ...] | None = None
    """Its types at its last acknowledged unlock, which are those that Dapr's Scheduler knows."""

    def report(self) -> SidecarReport:
        operation = HostOperation.UNKNOWN if self.heartbeats else HostOperation.REPORT
        return SidecarReport(self.name, f"app-{self.name}", self.types, 0, operation)

    def connected(self) -> None:
        """Reset the round state for a new stream, but keep the table."""
        self.locks = 0
        self.last_phase = None
        self.current_version = -1

    def apply_order(self, order: Order) -> SidecarReport | None:
        """Apply an order and return the acknowledgement, if any. Raises ConnectionError to close the stream."""
        if self.heartbeats:
            self._apply_counting_locks(order)
            return None
        return self._apply_versioned(order)

    def _apply_versioned(self, order: Order) -> SidecarReport | None:
        if order.phase is Phase.LOCK:
            self.last_phase, self.current_version = Phase.LOCK, order.version
        elif order.phase is Phase.UPDATE:
            if self.current_version > order.version:
                raise ConnectionError
            self.last_phase = Phase.UPDATE
            self.locks = 1
            self.install(order)
        else:
            if self.last_phase is not Phase.UPDATE or self.current_version > order.version:
                return None
            self.last_phase = Phase.UNLOCK
            self.unlocked_types = self.types
            self.locks = 0
        return SidecarReport("", "", (), 0, HostOperation[order.phase.name], self.current_version)

    def _apply_counting_locks(self, order: Order) -> None:
        if order.phase is Phase.LOCK:
            self.locks += 1
            if self.locks > 1:
                raise PropertyViolation(
                    "BarrierOrder", f"{self.name} received lock {order.version} while already locked"
                )
        elif order.phase is Phase.UPDATE:
            self.install(order)
        elif self.locks == 0:
            raise PropertyViolation("BarrierOrder", f"{self.name} received unlock {order.version} without a lock")
        else:
            self.locks -= 1

    def install(self, order: Order) -> None:
        if order.version < self.installed_version:
            text = f"{self.name} installed table {order.version} after table {self.installed_version}"
            raise PropertyViolation("TableMonotonic", text)
        assert order.table is not None
        self.installed_version, self.table = order.version, order.table


@define(eq=False)
class Link:
    """A stream with its unwritten orders, orders in flight, and messages to the leader. None ends the uplink."""

    stream_id: int
    sidecar: Sidecar
    unwritten: deque[Order] = Factory(deque)
    transport: deque[Order] = Factory(deque)
    uplink: deque[SidecarReport | None] = Factory(deque)
    hung_up: bool = False


@define(eq=False)
class BarrierNetwork:
    """The leader's protocol, its replicated state, and the sidecars."""

    settings: BarrierSettings
    now_ms: int = 0
    log: BarrierLog = Factory(BarrierLog)
    tables: dict[int, Table] = Factory(dict)
    sidecars: list[Sidecar] = Factory(list)
    links: dict[int, Link] = Factory(dict)
    batch: ProposeBatch | None = None
    next_stream_id: int = 1
    protocol: BarrierNamespace = field(init=False)
    checker: RoundChecker = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._lead()

    def _lead(self) -> None:
        """Start the protocol of a new leader."""
        self._note_table()
        self.protocol = BarrierNamespace(self.settings)
        self.checker = RoundChecker(self.settings, _ignore_situation)
        self.handle(self.log.started)

    # ---- the replicated state

    @property
    def namespace(self) -> SidecarNamespace:
        return self.log.namespace

    def _note_table(self) -> None:
        table = table_of(self.namespace.members)
        assert self.tables.setdefault(self.namespace.version.wire, table) == table, (
            f"version {self.namespace.version} has two tables: {self.tables[self.namespace.version.wire]} and {table}"
        )

    def _commit(self, batch: ProposeBatch) -> BatchCommitted:
        committed = self.log.commit(batch)
        self._note_table()
        return committed

    # ---- events

    def start_epoch(self, *, batch_survives: bool = False) -> None:
        """Change the leader, which breaks every stream. The batch in flight commits only if `batch_survives`."""
        if self.batch is not None and batch_survives:
            self._commit(self.batch)
        self.log.start_epoch()
        for link in self.links.values():
            link.hung_up = True
        self.links.clear()
        self.batch = None
        self._lead()

    def start_sidecar(self, name: str, types: tuple[str, ...], *, heartbeats: bool) -> None:
        """Start a sidecar. It replaces any process with the same name, whose stream may stay open for a while."""
        for older in self.sidecars:
            if older.name == name:
                older.gone = True
        sidecar = Sidecar(name, types, heartbeats)
        self.sidecars = [kept for kept in self.sidecars if kept.name != name] + [sidecar]
        self.connect(sidecar)

    def stop_sidecar(self, sidecar: Sidecar) -> None:
        """Stop a sidecar permanently."""
        sidecar.gone = True
        self.sidecars.remove(sidecar)
        link = self.link_of(sidecar)
        if link is not None:
            self.hang_up(link)

    def link_of(self, sidecar: Sidecar) -> Link | None:
        return next((link for link in self.links.values() if link.sidecar is sidecar and not link.hung_up), None)

    def connect(self, sidecar: Sidecar) -> None:
        link = Link(self.next_stream_id, sidecar)
        self.next_stream_id += 1
        sidecar.connected()
        self.links[link.stream_id] = link
        self.checker.on_opened(link.stream_id, sidecar.report())
        self.handle(StreamOpened(link.stream_id, sidecar.report()))

    def hang_up(self, link: Link) -> None:
        """Close the sidecar's end of a stream. The leader notices later."""
        link.hung_up = True
        link.transport.clear()
        link.uplink.append(None)

    def write(self, link: Link) -> None:
        """Write the leader's oldest unwritten order to the stream."""
        order = link.unwritten.popleft()
        self.checker.on_written(link.stream_id, order.phase, order.version)
        if not link.hung_up:
            link.transport.append(order)
        self.handle(OrderWritten(link.stream_id, order.phase, order.version))

    def deliver(self, link: Link) -> None:
        """Deliver the oldest order in flight to the sidecar."""
        order = link.transport.popleft()
        try:
            acknowledgement = link.sidecar.apply_order(order)
        except ConnectionError:
            self.hang_up(link)
            return
        if acknowledgement is not None:
            link.uplink.append(acknowledgement)

    def receive(self, link: Link) -> None:
        """Deliver the sidecar's oldest message to the leader."""
        message = link.uplink.popleft()
        if message is None:
            del self.links[link.stream_id]
            self.checker.on_closed(link.stream_id)
            self.handle(StreamClosed(link.stream_id))
            return
        self.checker.on_report(link.stream_id, message)
        self.handle(MessageReceived(link.stream_id, message))

    def change_types(self, sidecar: Sidecar, types: tuple[str, ...]) -> None:
        sidecar.types = types
        link = self.link_of(sidecar)
        if link is not None and not sidecar.heartbeats:
            link.uplink.append(sidecar.report())

    def heartbeat(self, sidecar: Sidecar) -> None:
        link = self.link_of(sidecar)
        if link is not None and sidecar.heartbeats:
            link.uplink.append(sidecar.report())

    def finish_batch(self, how: str) -> None:
        """Complete the batch in flight. `how` is "committed", "failed" (retryable) or "refused"."""
        batch, self.batch = self.batch, None
        assert batch is not None
        if how == "committed":
            self.handle(self._commit(batch))
        else:
            self.handle(BatchFailed(batch.batch_id, retry=how == "failed"))

    def raise_generation(self) -> None:
        """Raise the generation, as an operator would."""
        self.log.apply(RaiseGeneration(self.log.state.generation + 1))
        self._note_table()
        self.handle(TablesChanged(self.namespace.version, self.namespace.members))

    def advance(self, duration_ms: int) -> None:
        """Let time pass, with a tick at every deadline."""
        until_ms = self.now_ms + duration_ms
        while (deadline_ms := self.protocol.next_deadline_ms()) is not None and deadline_ms <= until_ms:
            self.now_ms = max(self.now_ms, deadline_ms)
            self.handle(BarrierTick())
            following = self.protocol.next_deadline_ms()
            if following is not None and following <= self.now_ms:
                raise PropertyViolation(
                    "Convergence", f"a tick at {self.now_ms} ms left the next deadline at {following} ms"
                )
        self.now_ms = until_ms

    # ---- applying and checking effects

    def handle(self, event: Event) -> None:
        effects = self.protocol.handle(event, self.now_ms)
        self.observe(event, effects)
        for effect in effects:
            self._apply_effect(effect)
        self.checker.check_progress()
        self.checker.on_tick(self.now_ms, 0)

    def observe(self, event: Event, effects: list[Effect]) -> None:
        """Do nothing. Subclasses override this to inspect each event and its effects."""

    def _apply_effect(self, effect: Effect) -> None:
        match effect:
            case ProposeBatch():
                assert self.batch is None, f"{effect} was proposed while {self.batch} is in flight"
                assert effect.upserts or effect.removals, f"the batch is empty: {effect}"
                assert len(effect.upserts) + len(effect.removals) <= self.settings.batch_items_max, (
                    f"the batch exceeds {self.settings.batch_items_max} items: {effect}"
                )
                self.batch = effect
            case SendOrder():
                self._send(effect)
            case CloseSidecar(stream_id, status, text):
                link = self.links.pop(stream_id)
                if status == "DEADLINE_EXCEEDED":
                    self.checker.cut(stream_id, self.now_ms)
                elif status not in {"ABORTED", "RESOURCE_EXHAUSTED"}:
                    raise PropertyViolation(
                        "Convergence", f"the leader disconnected healthy sidecar {link.sidecar.name}: {status}: {text}"
                    )
                self.checker.on_closed(stream_id)
                link.hung_up = True
            case RoundFinished(version):
                self.checker.on_finished(version)

    def _send(self, effect: SendOrder) -> None:
        link = self.links[effect.stream_id]
        phase, version = effect.phase, effect.version
        self.checker.on_send(link.stream_id, phase, version, self.now_ms)
        table = None
        if phase is Phase.UPDATE:
            table = table_of(self.protocol.members_at(version))
            if table != self.tables[version]:
                raise PropertyViolation("TableAgreement", f"table {version} is {table}, not {self.tables[version]}")
        link.unwritten.append(Order(phase, version, table))

    # ---- convergence

    def settle(self) -> None:
        """Run without faults until idle, then check that every sidecar is unlocked and has the newest table."""
        for sidecar in self.sidecars:
            sidecar.silent = False
        self.advance(self.settings.member_grace_ms)
        for _ in range(SETTLING_STEPS_MAX):
            moved = self._deliver_all() or self.batch is not None
            with patch.object(self.protocol, "_repeats", {}):  # pushes to old sidecars repeat forever
                deadline_ms = self.protocol.next_deadline_ms()
            if not moved and deadline_ms is None:
                self._check_converged()
                return
            if not moved and deadline_ms is not None:
                self.advance(deadline_ms - self.now_ms)
        raise PropertyViolation(
            "Convergence", f"still not idle after {SETTLING_STEPS_MAX} exchanges: {self.protocol.status()}"
        )

    def _deliver_all(self) -> bool:
        moved = False
        for sidecar in self.sidecars:
            if self.link_of(sidecar) is None:
                self.connect(sidecar)
                moved = True
        if self.batch is not None:
            self.finish_batch("committed")
            moved = True
        for link in list(self.links.values()):
            if link.sidecar.gone and not link.hung_up:
                self.hang_up(link)
            moved = self.deliver_pending(link) or bool(link.unwritten) or moved
        return moved

    def deliver_pending(self, link: Link) -> bool:
        """Deliver a stream's pending messages, except to a silent sidecar. Return whether any were pending."""
        moved = bool(link.unwritten or link.transport or link.uplink)
        while link.unwritten and link.stream_id in self.links:
            self.write(link)
        while link.transport and not link.hung_up and not link.sidecar.silent:
            self.deliver(link)
        if link.sidecar.heartbeats and not link.hung_up and not link.sidecar.silent:
            link.uplink.append(link.sidecar.report())
        while link.uplink and link.stream_id in self.links:
            self.receive(link)
        return moved

    def _check_converged(self) -> None:
        expected = {sidecar.name: sidecar.types for sidecar in self.sidecars if sidecar.types}
        newest = self.namespace.version.wire
        if table_of(self.namespace.members) != expected:
            raise PropertyViolation("Convergence", f"members are {self.namespace.members}, not {expected}")
        for sidecar in self.sidecars:
            if sidecar.locks:
                raise PropertyViolation("Convergence", f"{sidecar.name} stays locked")
            # An old sidecar can change its types and change them back between two heartbeats, which no leader sees.
            if not sidecar.heartbeats and sidecar.unlocked_types != sidecar.types:
                text = f"{sidecar.name} has the types {sidecar.types}, but its last unlock saw {sidecar.unlocked_types}"
                raise PropertyViolation("Convergence", text)
            if sidecar.installed_version != newest or sidecar.table != expected:
                text = f"{sidecar.name} has table {sidecar.installed_version}, the newest is {newest}"
                raise PropertyViolation("Convergence", text)
            link = self.link_of(sidecar)
            assert link is not None
            checker = self.checker.streams[link.stream_id]
            if checker.newest != (Phase.UNLOCK, newest) or checker.owed:
                text = f"the last order to {sidecar.name} is {checker.newest}; unacknowledged: {checker.owed}"
                raise PropertyViolation("Convergence", text)


def move_one_message(network: BarrierNetwork, link: Link, which: int) -> None:
    """Write one order (`which` is 0), deliver one (1), or receive one message (2), if any is pending."""
    if which == 0 and link.unwritten:
        network.write(link)
    elif which == 1 and link.transport and not link.sidecar.silent and not link.hung_up:
        network.deliver(link)
    elif which == 2 and link.uplink:
        network.receive(link)
