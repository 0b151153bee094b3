"""Count how often `@owned` keys restart when all hosts are replaced, for several orders of starts and stops.

Runs the real hosts and placement service on virtual time, so the counts are the same on every machine. They include the
balancer's moves after the deploy.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from statistics import fmean

import click
from rich.console import Console
from rich.progress import track

from callboard.core.state.slot_records import SLOT_BITS_DEFAULT
from callboard.host import OwnedKey, owned
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster, run
from callboard.testing.cluster import NAMESPACE
from harness.tools.documents import make_terminal_table

HOSTS, KEYS = 8, 200
STEP_MS = 2_000
"""The pause after each start or stop. Without it, a key could move on before it has restarted, and go uncounted."""
BALANCE_MS = 60_000
Order = Callable[[ActorTestCluster, list[str]], Awaitable[None]]


async def _step(cluster: ActorTestCluster, *changes: Awaitable[object]) -> None:
    await asyncio.gather(*changes)
    await cluster.advance(STEP_MS)


async def _one_at_a_time(cluster: ActorTestCluster, old: list[str]) -> None:
    for name in old:
        await _step(cluster, cluster.add_host())
        await _step(cluster, cluster.stop(name))


async def _cordon_first(cluster: ActorTestCluster, old: list[str]) -> None:
    for name in old:
        await cluster.operate("MarkHost", admin_pb2.MarkHostRequest(namespace=NAMESPACE, host=name, cordoned=True))
    await _one_at_a_time(cluster, old)


async def _stop_one_by_one(cluster: ActorTestCluster, old: list[str]) -> None:
    await _step(cluster, *(cluster.add_host() for _ in old))
    for name in old:
        await _step(cluster, cluster.stop(name))


async def _start_one_by_one(cluster: ActorTestCluster, old: list[str]) -> None:
    for _ in old:
        await _step(cluster, cluster.add_host())
    await _step(cluster, *map(cluster.stop, old))


async def _all_together(cluster: ActorTestCluster, old: list[str]) -> None:
    await _step(cluster, *(cluster.add_host() for _ in old))
    await _step(cluster, *map(cluster.stop, old))


ORDERS: dict[str, Order] = {
    "Start one, stop one, and repeat": _one_at_a_time,
    "The same, after cordoning the old hosts": _cordon_first,
    "Start all together, then stop one by one": _stop_one_by_one,
    "Start one by one, then stop all together": _start_one_by_one,
    "Start all together, then stop all together": _all_together,
}


async def measure(order: Order, hosts: int, keys: int) -> tuple[float, int]:
    """Return the mean and the maximum of the restarts per key."""
    starts = Counter[str]()

    @owned("Tenant", keys=[f"tenant-{number}" for number in range(keys)])
    async def serve(key: OwnedKey) -> None:
        starts[key.name] += 1
        await key.wait_until_leaving()

    async with ActorTestCluster([serve], hosts=hosts, slot_bits=SLOT_BITS_DEFAULT) as cluster:
        await cluster.advance(BALANCE_MS)
        starts.clear()
        await order(cluster, sorted(cluster.hosts))
        await cluster.advance(BALANCE_MS)
    assert len(starts) == keys, "some keys never restarted"
    return round(fmean(starts.values()), 1), max(starts.values())


@click.command(help=__doc__)
@click.option("--hosts", type=click.IntRange(1), default=HOSTS, show_default=True)
@click.option("--keys", type=click.IntRange(1), default=KEYS, show_default=True)
def main(hosts: int, keys: int) -> None:
    """Measure, and print the table."""
    names = track(list(ORDERS), "deploys", console=Console(stderr=True), transient=True)
    rows = [(name, *run(measure(ORDERS[name], hosts, keys))) for name in names]
    Console().print(
        make_terminal_table(f"restarts per key: {hosts} hosts, {keys} keys", ("order", "mean", "max"), rows)
    )


if __name__ == "__main__":
    main()
