"""Measure how long owned keys stop during a rolling deploy.

Runs three replicas, three hosts and PostgreSQL with fsync on loopback, with default settings. New hosts replace the
old ones, one by one. A gap lasts from the return of a key's function until its next start.

Exits with 1 if a host loses its lease, a key runs twice, or the p99 gap reaches 3 s.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from time import monotonic_ns

import click
from attrs import Factory, define
from rich.console import Console

from harness.cluster.hosts import HostProcess
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import Cluster, PortLease, ProcessError, kill_all, run_benchmark, wait_until
from harness.tools.documents import make_terminal_table

HOSTS = 3
P99_TARGET_S = 3


@define
class Result:
    """What the hosts traced."""

    gaps_s: list[float] = Factory(list)
    lost_leases: int = 0
    overlaps: int = 0

    def compute_gap_s(self, quantile: float) -> float:
        """Return a quantile of the gaps, by nearest rank."""
        return sorted(self.gaps_s)[math.ceil(quantile * len(self.gaps_s)) - 1]


async def measure(directory: Path, keys: int) -> Result:
    """Run one deploy. Raises TimeoutError or ProcessError if it cannot be finished."""
    click.echo(f"starting {keys:,} keys", err=True)
    with PostgresServer(durable=True) as database:
        async with Cluster(3, directory=directory) as cluster:
            options = {"cluster": ",".join(cluster.addresses), "store": database.new_database(), "keys": str(keys)}
            lease = PortLease(2 * HOSTS)
            hosts = [
                HostProcess(f"h{number}", port, directory, module=[f"{__package__}.host"], options=options)
                for number, port in enumerate(lease.ports, 1)
            ]
            try:
                return _read_traces(hosts, since_ns=await _deploy(hosts, keys))
            finally:
                kill_all(hosts)
                lease.release()


async def _deploy(hosts: Sequence[HostProcess], keys: int) -> int:
    """Start the first half of the hosts, replace it by the second, and return when the replacement began."""

    def is_settled() -> bool:
        counts = [_count_running(host) for host in hosts if host.wanted]
        return all(counts) and sum(counts) == keys

    for host in hosts[:HOSTS]:
        host.start()
    await wait_until(is_settled, what="all keys run")
    since_ns = monotonic_ns()
    for old, new in zip(hosts[:HOSTS], hosts[HOSTS:], strict=True):
        click.echo(f"replacing {old.name} by {new.name}", err=True)
        new.start()
        await wait_until(is_settled, what=f"{new.name} runs keys")
        if code := await old.stop():
            raise ProcessError(f"{old.name} exited with {code}\n{old.log_tail()}")
    await wait_until(is_settled, what="all keys run again")
    return since_ns


def _count_running(host: HostProcess) -> int:
    """Count without parsing, which would take CPU time from the hosts. Raises ProcessError if the host has exited."""
    trace = host.trace_path.read_bytes() if host.pid and host.trace_path.exists() else b""
    return trace.count(b'"start"') - trace.count(b'"end"')


def _read_traces(hosts: Sequence[HostProcess], since_ns: int) -> Result:
    result, running, ended_ns = Result(), Counter[str](), dict[str, int]()
    for event in sorted((each for host in hosts for each in host.trace()), key=lambda each: each["at_ns"]):
        match event:
            case {"kind": "lost_lease"}:
                result.lost_leases += 1
            case {"kind": "end", "key": key, "at_ns": at_ns}:
                running[key] -= 1
                ended_ns[key] = at_ns
            case {"kind": "start", "key": key, "at_ns": at_ns}:
                result.overlaps += running[key]
                running[key] += 1
                if at_ns >= since_ns and key in ended_ns:
                    result.gaps_s.append((at_ns - ended_ns.pop(key)) / 1e9)
    return result


@click.command(help=__doc__)
@click.option("--keys", type=click.IntRange(100, 100_000), default=3_000, show_default=True)
def main(keys: int) -> None:
    """Measure, and print the table."""
    result = run_benchmark(lambda directory: measure(directory, keys))
    quantiles = {"median": 0.5, "p99": 0.99, "longest": 1}
    rows = (
        ("moves of keys", len(result.gaps_s)),
        *((f"{name} gap, ms", round(1000 * result.compute_gap_s(each))) for name, each in quantiles.items()),
        ("lost leases", result.lost_leases),
        ("starts while the key still ran", result.overlaps),
    )
    Console().print(make_terminal_table(f"rolling deploy with {keys:,} owned keys", ("", "result"), rows))
    if result.lost_leases or result.overlaps or result.compute_gap_s(0.99) >= P99_TARGET_S:
        raise click.ClickException(f"missed the target: no lost lease, no overlap, p99 gap under {P99_TARGET_S} s")


if __name__ == "__main__":
    main()
