"""Drives one host's protocol directly, with the test acting as the leader."""

from callboard.core.hosts.host import HostPhase, HostProtocol
from callboard.core.hosts.host_events import (
    Connected,
    GoneReceived,
    GrantsReceived,
    HeldGrant,
    HostEffect,
    HostEvent,
    ReplyReceived,
    SendRenewal,
    TableReceived,
    WelcomeReceived,
)
from callboard.core.hosts.messages import Gone, Grants, HeldSpan, Renewal, RenewalReply, Tick, Welcome
from callboard.core.hosts.tables import diff
from callboard.core.state.slot_records import HandoffSettings, HostRecord, SlotTable
from callboard.core.state.table_view import HostEntry, TableView, make_view
from callboard.core.state.tracing import Fields
from callboard.core.state.versions import Policy

SETTINGS = HandoffSettings(lease_ms=1000, drain_ms=200, margin_ms=100, tick_ms=40, failure_timeout_ms=1100)
ME, OTHER = 7, 8
EPOCH = 3
SLOT_BITS = 2
START_MS = 10_000
EXPIRY_MS = START_MS + SETTINGS.lease_ms
CANCEL_MS = EXPIRY_MS - SETTINGS.margin_ms
ADMIT_MS = CANCEL_MS - SETTINGS.drain_ms
"""Deadlines of a lease that counts from START_MS."""


BySlot = dict[str, tuple[int, ...]]


def view(version: int, owners: BySlot, since: BySlot | None = None) -> TableView:
    """Build a table from the slot owners of each actor type. `since` defaults to `version`."""
    present = {owner for of_type in owners.values() for owner in of_type if owner} | {ME}
    hosts = {each: HostEntry(each, f"host{each}", f"10.0.0.{each}:80") for each in sorted(present)}
    changed = since or {}
    tables = {kind: SlotTable(slots, changed.get(kind, (version,) * len(slots))) for kind, slots in owners.items()}
    return make_view(version, SLOT_BITS, hosts, tables)


class Driver:
    """A host, its clock, and the effects of the last event."""

    def __init__(self, policy: Policy = Policy.EXCLUSIVE, settings: HandoffSettings = SETTINGS) -> None:
        record = HostRecord("host7", "10.0.0.7:80", ("cart", "user"), "token", store_id="store")
        self.protocol = HostProtocol("shop", policy, record)
        self.settings = settings
        self.now_ms = START_MS
        self.connection = 0
        self.effects: list[HostEffect] = []
        self.renewals: list[Renewal] = []
        self.table = view(1, {})

    def event(self, event: HostEvent) -> list[HostEffect]:
        self.effects = self.protocol.handle(event, self.now_ms)
        self.renewals += [each.renewal for each in self.effects if isinstance(each, SendRenewal)]
        return self.effects

    def at(self, now_ms: int) -> list[HostEffect]:
        """Set the clock to `now_ms` and deliver a tick."""
        self.now_ms = now_ms
        return self.event(Tick())

    def run_until(self, now_ms: int) -> list[HostEffect]:
        """Deliver a tick at each deadline and at `now_ms`. Collect the effects of all ticks in `effects`."""
        effects: list[HostEffect] = []
        while self.now_ms < now_ms:
            due_ms = self.protocol.next_deadline_ms()
            effects += self.at(now_ms if due_ms is None else min(max(due_ms, self.now_ms + 1), now_ms))
        self.effects = effects
        return effects

    @property
    def phase(self) -> HostPhase:
        return self.protocol.phase

    def of[Effect](self, kind: type[Effect]) -> list[Effect]:
        """Return the last event's effects of the given type."""
        return [each for each in self.effects if isinstance(each, kind)]

    def connect(self) -> None:
        self.connection += 1
        self.event(Connected(self.connection))

    def welcome(self, incarnation: int = ME, epoch: int = EPOCH) -> None:
        self.event(
            WelcomeReceived(
                self.connection, Welcome(incarnation, epoch, self.protocol.policy, SLOT_BITS, self.settings)
            )
        )

    def install(self, after: TableView) -> None:
        before = self.protocol.view
        self.event(TableReceived(self.connection, diff(before, after)))
        self.table = after

    def reply(
        self,
        number: int,
        *,
        grants: tuple[HeldSpan, ...] = (),
        epoch: int = EPOCH,
        incarnation: int = ME,
        holding_known: bool = True,
        version: int = 0,
        leaves: bool = False,
        cancel: tuple[tuple[str, str], ...] = (),
    ) -> None:
        reply = RenewalReply(
            number=number,
            incarnation=incarnation,
            epoch=epoch,
            version=version,
            holding_known=holding_known,
            grants=grants,
            leaves=leaves,
            cancel=cancel,
        )
        self.event(ReplyReceived(self.connection, reply))

    def grant(self, *grants: HeldSpan, epoch: int = EPOCH, incarnation: int = ME) -> None:
        self.event(GrantsReceived(self.connection, Grants(incarnation, epoch, grants)))

    def gone(self, incarnation: int = ME, *, replaced: bool = False) -> None:
        self.event(GoneReceived(self.connection, Gone(incarnation, "not a member", replaced)))

    def trace(self) -> list[tuple[str, Fields]]:
        """Return a list that collects the specification actions that the host takes from now on."""
        steps: list[tuple[str, Fields]] = []
        self.protocol.trace = lambda action, fields: steps.append((action, fields))
        return steps

    def held_grant(self, slot: int) -> HeldGrant:
        admitted = self.protocol.admit("cart", slot, self.now_ms)
        assert isinstance(admitted, HeldGrant), admitted
        return admitted


def make_serving_host(policy: Policy = Policy.EXCLUSIVE, settings: HandoffSettings = SETTINGS) -> Driver:
    """Return a host that serves cart slots 0 and 1 since version 4, with fencing token 5.

    Another host owns slots 2 and 3. The lease counts from START_MS.
    """
    driver = Driver(policy, settings)
    driver.connect()
    driver.welcome()
    driver.install(view(4, {"cart": (ME, ME, OTHER, OTHER)}))
    driver.reply(
        driver.renewals[-1].number, grants=(HeldSpan("cart", 0, 2, 4, 5),) if policy is Policy.EXCLUSIVE else ()
    )
    assert driver.protocol.admit("cart", 0, driver.now_ms), "the host does not serve cart/0"
    return driver


def make_joined_host(owners: tuple[int, ...] = (ME, ME, OTHER, OTHER), policy: Policy = Policy.EXCLUSIVE) -> Driver:
    """Return a host that has joined and has table version 4 and a lease from START_MS, but no grants."""
    driver = Driver(policy)
    driver.connect()
    driver.welcome()
    driver.install(view(4, {"cart": owners}))
    driver.reply(driver.renewals[-1].number)
    return driver


def lose_slot_0(driver: Driver) -> None:
    """Install table version 5, which moves slot 0 to the other host."""
    driver.install(view(5, {"cart": (OTHER, ME, OTHER, OTHER)}, {"cart": (5, 4, 4, 4)}))
