"""Random walks over the events and faults of a `BarrierNetwork`."""

from collections.abc import Callable
from random import Random

from tests.support.barrier.network import BarrierNetwork, Link, Sidecar, move_one_message

NAMES = ("a", "b", "c", "d", "e")
TYPE_SETS: tuple[tuple[str, ...], ...] = ((), ("T1",), ("T1", "T2"), ("T2",))

Step = Callable[[BarrierNetwork, Random, Sidecar], None]


def _pick_link(network: BarrierNetwork, random: Random) -> Link | None:
    return random.choice(list(network.links.values())) if network.links else None


def _start_sidecar(network: BarrierNetwork, random: Random, _: Sidecar) -> None:
    network.start_sidecar(random.choice(NAMES), random.choice(TYPE_SETS), heartbeats=random.random() < 0.4)


def _stop_sidecar(network: BarrierNetwork, _: Random, sidecar: Sidecar) -> None:
    network.stop_sidecar(sidecar)


def _change_types(network: BarrierNetwork, random: Random, sidecar: Sidecar) -> None:
    network.change_types(sidecar, random.choice(TYPE_SETS))


def _set_silent(_: BarrierNetwork, random: Random, sidecar: Sidecar) -> None:
    sidecar.silent = random.random() < 0.25


def _hang_up(network: BarrierNetwork, random: Random, _: Sidecar) -> None:
    link = _pick_link(network, random)
    if link is not None and not link.hung_up:
        network.hang_up(link)


def _reconnect(network: BarrierNetwork, _: Random, sidecar: Sidecar) -> None:
    if network.link_of(sidecar) is None:
        network.connect(sidecar)


def _send_heartbeat(network: BarrierNetwork, _: Random, sidecar: Sidecar) -> None:
    network.heartbeat(sidecar)


def _finish_batch(network: BarrierNetwork, random: Random, _: Sidecar) -> None:
    if network.batch is not None:
        network.finish_batch(random.choices(["committed", "failed", "refused"], [8, 1, 1])[0])


def _change_leader(network: BarrierNetwork, random: Random, _: Sidecar) -> None:
    network.start_epoch(batch_survives=random.random() < 0.5)


def _raise_generation(network: BarrierNetwork, _random: Random, _: Sidecar) -> None:
    network.raise_generation()


def _advance_time(network: BarrierNetwork, random: Random, _: Sidecar) -> None:
    times = network.settings
    waits_ms = times.calm_ms, times.retry_ms, times.phase_ms_min, times.round_timeout_ms, times.member_grace_ms // 10
    network.advance(random.choice([10, 100, 500, 1000, max(0, random.choice(waits_ms) + random.randint(-1, 1))]))


def _deliver_pending(network: BarrierNetwork, random: Random, _: Sidecar) -> None:
    link = _pick_link(network, random)
    if link is not None:
        network.deliver_pending(link)


def _move_one_message(network: BarrierNetwork, random: Random, _: Sidecar) -> None:
    link = _pick_link(network, random)
    if link is not None:
        move_one_message(network, link, random.randrange(3))


STEPS: dict[Step, int] = {
    _start_sidecar: 20,
    _stop_sidecar: 2,
    _change_types: 20,
    _set_silent: 20,
    _hang_up: 20,
    _reconnect: 70,
    _send_heartbeat: 50,
    _finish_batch: 200,
    _change_leader: 3,
    _raise_generation: 3,
    _advance_time: 90,
    _deliver_pending: 150,
    _move_one_message: 450,
}


def walk(network: BarrierNetwork, random: Random, steps: int) -> None:
    """Take random steps, then check convergence. Raises PropertyViolation."""
    for _ in range(steps):
        step = _start_sidecar if not network.sidecars else random.choices(list(STEPS), list(STEPS.values()))[0]
        sidecar = random.choice(network.sidecars) if network.sidecars else Sidecar("", (), heartbeats=False)
        step(network, random, sidecar)
    network.settle()
