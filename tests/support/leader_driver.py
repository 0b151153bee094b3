"""Drives one leader's protocol over the real replicated state, with the test acting as the hosts and the log."""

from callboard.core.hosts.leader import LeaderProtocol
from callboard.core.hosts.leader_events import (
    CloseStream,
    DeregistrationReceived,
    HelloReceived,
    LeaderEffect,
    LeaderEvent,
    LeaderLimits,
    ProposalDone,
    ProposalFailed,
    Propose,
    QuorumCheckFailed,
    QuorumConfirmed,
    RenewalReceived,
    RequestQuorumCheck,
    SendGrants,
    SendReply,
    StateChanged,
    StreamEnded,
    TableRequested,
)
from callboard.core.hosts.messages import (
    Deregistration,
    HeldSpan,
    Hello,
    Renewal,
    RenewalReply,
    RetainedActors,
    SlotRun,
    TableRequest,
    Tick,
)
from callboard.core.hosts.streams import TAKEOVER_AFTER_MS
from callboard.core.state.commands import Command, CommitHostBatch, CreateHostNamespace, Removal, StartEpoch
from callboard.core.state.records import CommandResult
from callboard.core.state.slot_records import HandoffSettings, HostNamespace, HostRecord
from callboard.core.state.versions import Policy
from tests.support.log_driver import Log
from tests.support.log_entries import check_fits

NAME = "shop"
SETTINGS = HandoffSettings(
    lease_ms=1000, drain_ms=200, margin_ms=100, tick_ms=40, rate_error_ppm=10_000, failure_timeout_ms=1500
)
GAP_MS = SETTINGS.tick_ms // 8
START_MS = 50_000
SLOT_BITS = 4


def record(name: str, *kinds: str, process: str = "p1", weight: int = 100) -> HostRecord:
    return HostRecord(name, f"{name}:80", kinds or ("cart",), process, weight=weight)


class LeaderDriver(Log):
    """A leader, its clock, the log, and the effects of the last event."""

    def __init__(
        self, policy: Policy = Policy.EXCLUSIVE, limits: LeaderLimits | None = None, slot_bits: int = SLOT_BITS
    ) -> None:
        super().__init__(CreateHostNamespace(NAME, policy, slot_bits, SETTINGS))
        self.limits = limits or LeaderLimits()
        self.now_ms = START_MS
        self.effects: list[LeaderEffect] = []
        self.proposals: dict[int, Command] = {}
        self.checks: list[int] = []
        self.protocol = self._leader()

    @property
    def namespace(self) -> HostNamespace:
        return self.state.host_namespaces[NAME]

    def new_leader(self) -> None:
        """Replace the leader. Only the replicated state survives."""
        self.add(StartEpoch("r", str(self.state.epoch)))
        self.proposals, self.checks = {}, []
        self.protocol = self._leader()

    def _leader(self) -> LeaderProtocol:
        return LeaderProtocol(NAME, self.state.epoch, self.namespace, self.now_ms, self.limits)

    # ---- events

    def event(self, event: LeaderEvent) -> list[LeaderEffect]:
        self.effects = self.protocol.handle(event, self.now_ms)
        for effect in self.effects:
            if isinstance(effect, Propose):
                check_fits(effect.command)
                self.proposals[effect.proposal_id] = effect.command
            if isinstance(effect, RequestQuorumCheck):
                self.checks.append(effect.check_id)
        return self.effects

    def at(self, now_ms: int) -> list[LeaderEffect]:
        self.now_ms = now_ms
        return self.event(Tick())

    def of[Effect](self, kind: type[Effect]) -> list[Effect]:
        return [each for each in self.effects if isinstance(each, kind)]

    def proposed[Effect](self, kind: type[Effect]) -> list[Effect]:
        """Return the uncommitted proposals of the given type."""
        return [each for each in self.proposals.values() if isinstance(each, kind)]

    def log(self, command: Command) -> list[LeaderEffect]:
        """Commit a command that this leader did not propose."""
        self.add(command)
        return self.event(StateChanged(self.namespace, self.state.epoch))

    def commit(self) -> CommandResult:
        """Commit the oldest proposal. `effects` collects the effects of both the state change and the response."""
        number = min(self.proposals)
        result = self.add(self.proposals.pop(number))
        first = self.event(StateChanged(self.namespace, self.state.epoch))
        self.effects = [*first, *self.event(ProposalDone(number, result))]
        return result

    def commit_all(self) -> None:
        """Commit proposals until none is left, including those that the commits trigger."""
        effects: list[LeaderEffect] = []
        while self.proposals:
            self.commit()
            effects += self.effects
        self.effects = effects

    def fail(self) -> list[LeaderEffect]:
        """Fail the oldest proposal without committing it."""
        number = min(self.proposals)
        del self.proposals[number]
        return self.event(ProposalFailed(number))

    def confirm_quorum(self) -> list[LeaderEffect]:
        return self.event(QuorumConfirmed(self.checks[-1]))

    def check_quorum(self) -> list[LeaderEffect]:
        """Advance one tick and confirm the quorum check, so that the leader responds to earlier renewals."""
        self.at(self.now_ms + self.namespace.settings.tick_ms)
        return self.confirm_quorum()

    def fail_quorum_check(self) -> list[LeaderEffect]:
        return self.event(QuorumCheckFailed(self.checks[-1]))

    def hello(
        self,
        stream_id: int,
        host: HostRecord,
        incarnation: int = 0,
        connection: int = 1,
        *,
        have_version: int = 0,
        have_digest: bytes = b"",
        by_relay: bool = False,
        policy: Policy | None = None,
    ) -> list[LeaderEffect]:
        spoken = policy or self.namespace.policy
        hello = Hello(NAME, spoken, host, incarnation, connection, have_version, have_digest, by_relay)
        return self.event(HelloReceived(stream_id, hello))

    def take_over(self, stream_id: int, host: HostRecord) -> None:
        """Claim a connected member's name by sending a hello twice, `TAKEOVER_AFTER_MS` apart."""
        self.hello(stream_id, host)
        self.now_ms += TAKEOVER_AFTER_MS
        self.hello(stream_id, host)

    def renew(
        self,
        stream_id: int,
        incarnation: int,
        number: int,
        *,
        connection: int = 1,
        version: int | None = None,
        base: int = 0,
        taken: tuple[HeldSpan, ...] = (),
        dropped: tuple[SlotRun, ...] = (),
        requests: tuple[HeldSpan, ...] = (),
        leaving: bool = False,
        retained: tuple[RetainedActors, ...] = (),
    ) -> list[LeaderEffect]:
        installed = self.namespace.version.wire if version is None else version
        renewal = Renewal(
            number=number,
            incarnation=incarnation,
            connection=connection,
            epoch=self.state.epoch,
            version=installed,
            base_number=base,
            taken=taken,
            dropped=dropped,
            requests=requests,
            leaving=leaving,
            retained=retained,
        )
        return self.event(RenewalReceived(stream_id, renewal))

    def deregistration(self, stream_id: int, incarnation: int, process: str = "") -> list[LeaderEffect]:
        return self.event(DeregistrationReceived(stream_id, Deregistration(incarnation, process)))

    def request_table(self, stream_id: int, incarnation: int) -> list[LeaderEffect]:
        return self.event(TableRequested(stream_id, TableRequest(incarnation, 0)))

    def end(self, stream_id: int) -> list[LeaderEffect]:
        return self.event(StreamEnded(stream_id))

    # ---- shortcuts

    def join(self, stream_id: int, host: HostRecord) -> int:
        """Send a host's hello, commit its join, and return its incarnation."""
        self.hello(stream_id, host)
        self.now_ms += self.namespace.settings.tick_ms
        self.event(Tick())
        self.commit_all()
        return self.namespace.members[host.name].incarnation

    def remove(self, *incarnations: int) -> list[LeaderEffect]:
        """Remove members, as an operator or another leader would."""
        names = {member.incarnation: name for name, member in self.namespace.members.items()}
        removals = tuple(Removal(names[each], each) for each in incarnations)
        return self.log(CommitHostBatch(self.state.epoch, NAME, (), removals, reason="operator"))

    def replies(self) -> list[RenewalReply]:
        return [each.reply for each in self.of(SendReply)]

    def granted(self) -> list[tuple[int, HeldSpan]]:
        """Return the grants that the last event pushed, each with the recipient's incarnation."""
        return [(each.grants.incarnation, held) for each in self.of(SendGrants) for held in each.grants.grants]

    def closed(self) -> list[tuple[int, str]]:
        return [(each.stream_id, each.status) for each in self.of(CloseStream)]


def set_up_one_host(slot_bits: int = SLOT_BITS) -> tuple[LeaderDriver, int]:
    """Return a leader and the incarnation of host a (stream 1), which is granted all cart slots."""
    driver = LeaderDriver(slot_bits=slot_bits)
    return driver, driver.join(1, record("a"))


def list_granted_spans(driver: LeaderDriver, incarnation: int) -> tuple[HeldSpan, ...]:
    """Return a span for each cart slot that is granted to the incarnation."""
    table, grants = driver.namespace.tables["cart"], driver.namespace.grants["cart"]
    return tuple(
        HeldSpan("cart", slot, 1, table.since[slot], grants.fences[slot])
        for slot, owner in enumerate(table.owners)
        if owner == incarnation and slot not in grants.pending
    )


def set_up_two_hosts(slot_bits: int = SLOT_BITS) -> tuple[LeaderDriver, int, int]:
    """Return a leader and the incarnations of hosts a and b. Host a has yet to release half of the slots to b."""
    driver, first = set_up_one_host(slot_bits)
    driver.renew(1, first, 1, taken=list_granted_spans(driver, first))
    driver.now_ms += SETTINGS.tick_ms
    driver.confirm_quorum()
    second = driver.join(2, record("b"))
    driver.now_ms += GAP_MS  # until then, the leader postpones confirmations and quorum checks
    assert len(driver.namespace.grants["cart"].pending) == (1 << slot_bits) // 2
    return driver, first, second


def list_pending_slots(driver: LeaderDriver) -> list[int]:
    """Return the cart slots that wait for earlier owners."""
    return sorted(driver.namespace.grants["cart"].pending)
