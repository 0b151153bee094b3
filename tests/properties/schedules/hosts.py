"""Random walks over the hosts' protocol that have no reference model: with stalls, and under policy `eventual`."""

from collections import Counter
from random import Random

from attrs import define, evolve, field

from callboard.core.hosts.host_events import CancelTurns, Ended, EndReason, HostEffect, StopAdmitting, TurnScope
from callboard.core.hosts.messages import RETAINED_BYTES_MAX
from callboard.core.state.versions import Policy
from harness.checkers.violation import PropertyViolation
from tests.support.protocol.checks import check_healed
from tests.support.protocol.network import ProtocolNetwork
from tests.support.protocol.parts import KINDS, SETTINGS, SLOT_BITS, Process, Slot, slots_of
from tests.support.protocol.walk import walk

TIMES = evolve(SETTINGS, tick_ms=10)
"""Settings with a short tick, because a stall may use up one tick of a turn's drain time."""
STALL_MAX_MS = 5 * TIMES.lease_ms
STEPS = 20
EVENTUAL_STEPS = 120
UNRETAINABLE = "x" * (RETAINED_BYTES_MAX + 1)
"""An actor id that exceeds the retention limit, so that a move cancels its turn."""


@define(eq=False)
class StallingNetwork(ProtocolNetwork):
    """A network that checks that draining turns get their full time, not counting stalls of their process."""

    ran_ms: dict[Process, int] = field(init=False, factory=dict)
    since_ms: dict[tuple[Process, Slot], int] = field(init=False, factory=dict)
    """How long the process had run when the slot stopped admitting, or when its turns were cancelled."""
    cancelled: int = 0

    def tick(self, process: Process) -> None:
        if not process.paused:
            self.ran_ms[process] = self.ran_ms.get(process, 0) + 5
        super().tick(process)

    def _apply_host_effect(self, process: Process, effect: HostEffect) -> None:
        match effect:
            case StopAdmitting(spans):
                self._record_start(process, slots_of(*spans))
            case CancelTurns(spans, _, TurnScope.DRAINING):
                self._check_time_given(process, slots_of(*spans), TIMES.drain_ms)
                self._record_start(process, slots_of(*spans))
                self.cancelled += 1
            case Ended(spans, EndReason.RELEASED):
                busy = {(turn.grant.actor_type, turn.grant.slot) for turn in process.turns if not turn.cut_off}
                self._check_time_given(process, [slot for slot in slots_of(*spans) if slot in busy], TIMES.margin_ms)
        super()._apply_host_effect(process, effect)

    def _record_start(self, process: Process, slots: list[Slot]) -> None:
        self.since_ms |= {(process, slot): self.ran_ms.get(process, 0) for slot in slots}

    def _check_time_given(self, process: Process, slots: list[Slot], time_ms: int) -> None:
        for slot in slots:
            ran_ms = self.ran_ms.get(process, 0) - self.since_ms[process, slot]
            if ran_ms < (time_ms - TIMES.tick_ms) * 0.9:  # clocks run at different rates
                text = f"{process.name} gave the turns of {slot} {ran_ms} ms to finish, expected {time_ms} ms"
                raise PropertyViolation("DrainIsGiven", text)


def stall(network: StallingNetwork, random: Random) -> None:
    """Pause a random host, and check that it remains a member if its lease has not expired."""
    process = random.choice(network.alive())
    incarnation, duration_ms = process.protocol.incarnation, random.randrange(random.choice([300, STALL_MAX_MS]))
    process.paused = True
    network.advance(duration_ms, settle=True)
    process.paused = False
    left_ms = process.protocol.lease_remaining_ms(process.clock.read(network.true_ms))
    first_ms, settle = random.choice([5, 50]), random.random() < 0.5  # a timer or a message runs first
    within = left_ms is None or left_ms > (0 if settle else first_ms)  # the next renewal may be on its way for so long
    network.advance(first_ms, settle=settle)
    network.advance(50, settle=True)
    if within and network.policy is Policy.EXCLUSIVE and incarnation not in network.members:
        text = f"{process.name} was removed after a stall of {duration_ms} ms, although its lease was valid"
        raise PropertyViolation("Convergence", text)


def stall_at_any_step(seed: int, policy: Policy) -> int:
    """Randomly start, crash and pause hosts that run slow turns. Return the number of cancellations."""
    random = Random(seed)
    network = StallingNetwork(random, policy, TIMES)
    network.start("a", KINDS)
    network.start("b", KINDS)
    network.advance(1000, settle=True)
    for _ in range(STEPS):
        for process in network.alive():
            slot, stubborn = random.randrange(1 << SLOT_BITS), random.random() < 0.5
            network.admit(process, random.choice(KINDS), slot, UNRETAINABLE, stubborn=stubborn)
        match random.randrange(4):
            case 0 if len(network.alive()) < 3:
                network.start(f"host{network.tokens}", KINDS)
            case 1 if len(network.alive()) > 2:
                network.crash(random.choice(network.alive()))
            case _:
                stall(network, random)
        network.advance(random.choice([5, 20, 100, 400]), settle=True)
    check_healed(network)
    return network.cancelled


def walk_stalls(seed: int) -> Counter[str]:
    """Check that a stall costs a host neither its membership nor its turns' drain time."""
    return Counter(cancellations=stall_at_any_step(seed, (Policy.EXCLUSIVE, Policy.EVENTUAL)[seed % 4 == 3]))


def walk_eventual(seed: int) -> None:
    """Check that hosts converge after random faults. In every other walk, an isolated host stops serving."""
    times = evolve(SETTINGS, max_isolation_ms=2000 * (seed % 2))
    network = ProtocolNetwork(Random(seed), Policy.EVENTUAL, times)
    walk(network, seed, EVENTUAL_STEPS)
    check_healed(network)
