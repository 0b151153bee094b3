"""The handoff walk with what `spec.model` leaves out: operators, automatic drains, failovers, outages and limits.

The lemmas and guards of the proofs judge each step, and every slot must be served once the faults have ended. Each walk
draws its namespace's times, and holds a part of the network back for about as long as one of the protocols waits.
"""

from collections import Counter
from random import Random

from attrs import define, evolve, field

from callboard.core.hosts import auto_drain, liveness, streams
from callboard.core.hosts import host as host_protocol
from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.host_events import DrainsPaused, Evicted, HostEvent, LeaseRecorded, WelcomeReceived
from callboard.core.hosts.leader_events import CloseStream, LeaderEffect, LeaderLimits, StateChanged
from callboard.core.hosts.leases import overdue_after_ms, probe_period_ms, renew_every_ms
from callboard.core.hosts.messages import NO_INCARNATION, Gone, HealthReport
from callboard.core.state.commands import Command, CommitHostBatch, ConfigureNamespace, SwapSlots
from callboard.core.state.records import CommandResult
from callboard.core.state.slot_records import (
    HandoffSettings,
    HostFault,
    HostMark,
    HostRecord,
    MoveCause,
    SlotSwap,
    StoreOwnership,
)
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.core.state.store_owners import FAILOVER
from harness.checkers.violation import PropertyViolation
from tests.properties.reference.lemma_network import LemmaNetwork
from tests.properties.schedules.waits import draw_duration_ms
from tests.support.protocol.checks import check_grants, check_healed
from tests.support.protocol.parts import KINDS, NAMES, NAMESPACE, RATE_ERROR_PPM, SLOT_BITS, LeaderEpoch, Process
from tests.support.protocol.walk import STEPS, stall_host, start_host, start_turns

WALK_STEPS = 80
LONGEST_WAIT_MS = 4000
EXCHANGE_MS = 15
"""The time between two deliveries during an outage."""
VISITORS = ("x", "y")
"""Hosts that exceed the limits on members and streams. They crash before the faults heal."""


@define(eq=False)
class OperatedNetwork(LemmaNetwork):
    """A network whose hosts have a durable store, and whose leaders drain faulty hosts."""

    counts: Counter[str] = field(init=False, factory=Counter)
    ownership: StoreOwnership = field(init=False, factory=StoreOwnership)
    """What hosts read from the store. It keeps no claim, as if each were lost in the next failover."""
    recorded_lease_ms: int = field(init=False, default=0)
    """The longest lease that a host has written to the store."""

    def _protocol(self, name: str, kinds: tuple[str, ...]) -> HostProtocol:
        protocol = super()._protocol(name, kinds)
        protocol.record = evolve(protocol.record, store_id="db", store_floor=self.ownership)
        protocol.jitter = self.random.random()
        return protocol

    def _apply(self, command: Command) -> CommandResult:
        if isinstance(command, CommitHostBatch):  # as the driver does
            command = evolve(command, at_s=1 + self.true_ms // 1000)
            self.counts["automatic drains"] += sum(each.is_active for each in command.drains)
        return super()._apply(command)

    def _apply_leader_effect(self, leader_epoch: LeaderEpoch, effect: LeaderEffect) -> None:
        if isinstance(effect, CloseStream) and effect.status == "RESOURCE_EXHAUSTED":  # the host tries again
            self.counts["joins at a limit"] += 1
            effect = evolve(effect, status="ABORTED")
            in_use = {path.process: path for path in self.paths if path.process in self.alive()}
            for path in self.paths:
                if path is not in_use.get(path.process):  # keepalives end the streams that hosts and relays have left
                    self.break_path(path)
        super()._apply_leader_effect(leader_epoch, effect)

    def dispatch_to_host(self, process: Process, event: HostEvent) -> None:
        """See `ProtocolNetwork`. Also checks that a cluster that took the store over would wait for the lease."""
        protocol = process.protocol
        if isinstance(event, LeaseRecorded) or (isinstance(event, WelcomeReceived) and not protocol.incarnation):
            self.recorded_lease_ms = max(self.recorded_lease_ms, event.welcome.store_floor.lease_ms)
        super().dispatch_to_host(process, event)
        if protocol.incarnation and protocol.settings.lease_ms > self.recorded_lease_ms:
            text = f"{process.name} uses a lease of {protocol.settings.lease_ms} ms, which the store does not record"
            raise PropertyViolation("GoneImpliesLeaseExpired", text)

    def check_removal_notice(self, gone: Gone, host: HostRecord) -> None:
        """See `ProtocolNetwork`. A new member must start over if the log has claimed the store for another failover."""
        if gone.incarnation != NO_INCARNATION or not self.counts["failovers"]:
            super().check_removal_notice(gone, host)

    def list_running(self) -> list[Process]:
        return [each for each in self.alive() if not each.paused]

    def list_waits_ms(self) -> list[int]:
        """Return the times after which a host or the leader acts."""
        times = self.namespace.settings
        periods = auto_drain.CONFIRM_PERIODS, auto_drain.SETTLE_PERIODS, auto_drain.RECOVERY_PERIODS
        return [
            *(times.leave_ms, times.lease_ms, times.wait_ms(), times.failure_timeout_ms, overdue_after_ms(times)),
            *(host_protocol.HELLO_REPEAT_MS, streams.TAKEOVER_AFTER_MS),
            host_protocol.UNANSWERED_MAX * renew_every_ms(self.policy, times),
            liveness.BLACKOUT_TIMEOUTS * times.failure_timeout_ms,
            *(each * probe_period_ms(times) for each in periods),
        ]

    def exchange(self, held: set[object]) -> None:
        """Deliver what is pending, except on the channels in `held`."""
        for entry in () if "log" in held else list(self.entries):
            self.commit(entry)
        for leader_epoch in () if "leader" in held else self.leader_epochs:
            while leader_epoch.inbox:
                self.deliver_log_event(leader_epoch)
        for path in list(self.paths):
            while path.up and path in self.paths and held.isdisjoint({"up", ("up", path.process)}):
                self.deliver_to_leader(path)
            while path.down and not path.process.paused and held.isdisjoint({"down", ("down", path.process)}):
                self.deliver_to_host(path)
        for process in self.processes:
            if ("runtime", process) not in held:
                self.drain(process)


def suffer_outage(network: OperatedNetwork, random: Random) -> None:
    """Hold a few channels back, or none, while turns run and everything else works."""
    start_turns(network, random)
    channels = [(kind, each) for kind in ("up", "down", "runtime") for each in network.alive()]
    held = set[object](random.sample(["log", "leader", "up", "down", *channels], random.choice([0, 1, 1, 2, 3])))
    for _ in range(0, draw_duration_ms(random, network.list_waits_ms(), LONGEST_WAIT_MS), EXCHANGE_MS):
        network.exchange(held)
        network.advance(EXCHANGE_MS)


def mark_host(network: OperatedNetwork, random: Random) -> None:
    change = random.choice([{}, {}, {"draining": True}, {"cordoned": True}, {"weight": 30}, {"weight": 300}])
    network.change(CommitHostBatch(network.state.epoch, NAMESPACE, marks=(HostMark(random.choice(NAMES), **change),)))


def swap_slots(network: OperatedNetwork, random: Random) -> None:
    swap = SlotSwap(random.choice(KINDS), *random.sample(range(1 << SLOT_BITS), 2), MoveCause.OPERATOR, "")
    network.counts["swaps"] += network.change(SwapSlots(NAMESPACE, network.namespace.version.wire, (swap,))).succeeded


def lengthen_lease(network: OperatedNetwork, random: Random) -> None:
    lease_ms = network.settings.lease_ms + random.choice([1, 200, 600])
    network.counts["longer leases"] += network.change(ConfigureNamespace(NAMESPACE, lease_ms)).succeeded


def fail_over(network: OperatedNetwork, random: Random) -> None:
    """The store's database fails over. The next host to join makes the namespace start afresh."""
    network.checkers.clear()  # the proofs have no takeover, so only the checks of leases and tokens remain
    network.counts["failovers"] += 1
    lease_ms = random.choice([0, 2 * network.settings.lease_ms])
    network.ownership = StoreOwnership(f"{FAILOVER}{network.counts['failovers']}", 0, lease_ms)
    read_store(network, random)


def read_store(network: OperatedNetwork, random: Random, share: float = 0.5) -> None:
    """Some hosts notice a failover, or record a longer lease."""
    for process in network.list_running():
        if random.random() >= share:
            continue
        if process.protocol.record.store_floor != network.ownership:
            network.dispatch_to_host(process, Evicted("the database has failed over"))
        elif welcome := process.protocol.longer_lease:
            network.dispatch_to_host(process, LeaseRecorded(welcome))


def change_health(network: OperatedNetwork, random: Random) -> None:
    if running := network.list_running():
        protocol = random.choice(running).protocol
        protocol.set_health(HealthReport(random.choice([(), (HostFault.STORE,), (HostFault.LEASE,)])))
        protocol.has_application_fault = random.random() < 0.2
        if random.random() < 0.2:
            protocol.record_interruption()


def pause_drains(network: OperatedNetwork, random: Random) -> None:
    for process in network.list_running():
        network.dispatch_to_host(process, DrainsPaused(random.random() < 0.3))


def start_visitor(network: OperatedNetwork, random: Random) -> None:
    if free := [name for name in VISITORS if all(each.name != name for each in network.alive())]:
        network.start(random.choice(free), random.choice([KINDS, KINDS[:1], KINDS[1:]]))


def stall_leader(network: OperatedNetwork, _random: Random) -> None:
    network.leader_epoch.protocol.on_stall(network.leader_epoch.clock.read(network.true_ms))


def install_snapshot(network: OperatedNetwork, _random: Random) -> None:
    """The state is equal afterwards, but other objects in it are shared."""
    network.state = decode_state(encode_state(network.state))
    network.leader_epoch.inbox.append(StateChanged(network.namespace, network.state.epoch))


OPERATIONS = {
    suffer_outage: 16,
    stall_host: 3,
    mark_host: 5,
    swap_slots: 8,
    lengthen_lease: 3,
    fail_over: 1,
    change_health: 8,
    pause_drains: 4,
    start_visitor: 4,
    stall_leader: 3,
    install_snapshot: 3,
}


def draw_settings(random: Random) -> HandoffSettings:
    """Return short times. In some walks, the failure timeout is the shortest that the lease allows."""
    times = HandoffSettings(
        lease_ms=random.choice([500, 600]),
        drain_ms=random.choice([1, 100, 250]),
        margin_ms=random.choice([1, 50]),
        tick_ms=random.choice([20, 50, 50]),
        rate_error_ppm=RATE_ERROR_PPM,
    )
    return evolve(times, failure_timeout_ms=times.wait_ms() + random.choice([0, 40, 600]))


def end_operations(network: OperatedNetwork, random: Random) -> None:
    """Undo what `check_healed` does not know of."""
    for process in network.alive():
        process.paused = False
        process.protocol.set_health(HealthReport())
        process.protocol.has_application_fault = False
        network.dispatch_to_host(process, DrainsPaused(False))
        if process.name in VISITORS:
            network.crash(process)
    read_store(network, random, share=1)
    network.change(CommitHostBatch(network.state.epoch, NAMESPACE, marks=tuple(map(HostMark, NAMES))))


def walk_operations(seed: int) -> Counter[str]:
    """Run one walk, with a random half of the operations."""
    random = Random(seed)
    network = OperatedNetwork(random, settings=draw_settings(random), limits=LeaderLimits(auto_drain=True))
    steps = STEPS | {read_store: 8} | {step: 2 * weight for step, weight in OPERATIONS.items() if random.random() < 0.5}
    for _ in NAMES:
        start_host(network, random)
    for step in random.choices(list(steps), list(steps.values()), k=WALK_STEPS):
        step(network, random)
        check_grants(network)
    end_operations(network, random)
    # A limit may keep all hosts from joining until the dead members are removed, which a blackout delays.
    check_healed(network, extra_ms=liveness.BLACKOUT_TIMEOUTS * network.namespace.settings.failure_timeout_ms)
    return network.counts + Counter({"grants": network.grants_seen, "retained actors": network.retentions})
