"""Measure commit throughput, latency and failover time of the consensus engines.

Each replica is a process that runs only the engine. The leader proposes commands and logs the timings.
"""

import asyncio
import json
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from random import SystemRandom
from statistics import median
from typing import Any

import click
from attrs import define, frozen
from rich.console import Console
from rich.table import Table

from callboard.consensus.interface import Engine, Peer, ProposalError
from callboard.server.settings import ENGINES
from harness.cluster.etcd import EtcdCluster
from harness.cluster.processes import HOST, PortLease, Process, kill_all, run_benchmark, wait_until
from harness.tools.documents import make_terminal_table

TIMEOUT_MS = 5000
PAUSE_S = 0.003
LOADS = {"one in flight": (1, 2000), "pipelined": (1000, 30_000)}
"""(concurrency, maximum command count) by load name."""


# -- a replica -----------------------------------------------------------------------------------------------------


@define
class CountingStateMachine:
    """A state machine that counts its commands."""

    count: int = 0

    def apply(self, _index: int, _command: bytes) -> object:
        """See `StateMachine`."""
        self.count += 1
        return self.count

    def snapshot(self) -> bytes:
        """See `StateMachine`."""
        return str(self.count).encode()

    def restore(self, snapshot: bytes) -> None:
        """See `StateMachine`."""
        self.count = int(snapshot)


async def run_replica(settings: Any, replica_id: str, seconds: float) -> None:
    """Run a replica. As leader, measure each load for `seconds`, or log every commit time if that is 0."""
    engine = settings.build(replica_id, CountingStateMachine(), certificates=None, random=SystemRandom(), trace=None)
    await engine.start()
    _write(started_s=time.monotonic())
    while True:
        if engine.leadership().is_local:
            if seconds:
                await load(engine, 100, 2000, 2.0)
                _write(loads={name: await load(engine, *limits, seconds) for name, limits in LOADS.items()})
                await asyncio.get_running_loop().create_future()
            with suppress(ProposalError):
                await engine.propose(b"again", timeout_ms=TIMEOUT_MS)
                _write(committed_s=time.monotonic())
        await asyncio.sleep(PAUSE_S)


async def load(engine: Engine, in_flight: int, count: int, seconds: float) -> tuple[float, float, float]:
    """Return commits per second, and the median and p99 latency in ms."""
    latencies_ms: list[float] = []
    began_s, numbers = time.perf_counter(), iter(range(count))

    async def work() -> None:
        for number in numbers:
            start_s = time.perf_counter()
            if start_s - began_s > seconds:
                return
            await engine.propose(b"%d" % number, timeout_ms=TIMEOUT_MS)
            latencies_ms.append((time.perf_counter() - start_s) * 1000)

    await asyncio.gather(*(work() for _ in range(in_flight)))
    rate = len(latencies_ms) / (time.perf_counter() - began_s)
    latencies_ms.sort()
    return rate, median(latencies_ms), latencies_ms[len(latencies_ms) * 99 // 100]


def _write(**note: Any) -> None:
    print(json.dumps(note), flush=True)


# -- the measurement -----------------------------------------------------------------------------------------------


class ReplicaProcess(Process):
    """The process of a replica."""

    def read_marks(self, name: str) -> list[Any]:
        """Return the values logged under `name`.

        Raises:
            ProcessError: The process has exited.
        """
        _ = self.pid
        lines = self.log_path.read_text(errors="replace").splitlines(keepends=True)
        notes = [json.loads(line) for line in lines if line.startswith("{") and line.endswith("\n")]
        return [note[name] for note in notes if name in note]


@contextmanager
def run_replicas(engine: str, directory: Path, seconds: float) -> Iterator[list[ReplicaProcess]]:
    """Run a replica group for the duration of the block."""
    size = 1 if engine == "memory" else 3
    lease, found = PortLease(size), list[ReplicaProcess]()
    with EtcdCluster(directory / "etcd", 3) if engine == "etcd" else nullcontext() as etcd:
        endpoints = "" if etcd is None else ",".join(etcd.endpoints)
        for number in range(size):
            (subdirectory := directory / f"r{number}").mkdir(parents=True)
            arguments = (
                engine,
                ",".join(map(str, lease.ports)),
                str(number),
                str(subdirectory),
                str(seconds),
                endpoints,
            )
            command = [sys.executable, "-m", "harness.benchmarks.engines", "replica", *arguments]
            found.append(ReplicaProcess(f"r{number}", command, directory / f"r{number}.log"))
        try:
            for replica in found:
                replica.start()
            yield found
        finally:
            kill_all(found)
            lease.release()


@frozen
class Result:
    """The measurements of one engine."""

    loads: Mapping[str, Sequence[float]]
    failovers_s: Sequence[float]
    """Times from killing the leader to the next leader's first commit."""


async def measure(directory: Path, engine: str, failovers: int, seconds: float) -> Result:
    """Measure each load, then `failovers` leader failovers."""
    with run_replicas(engine, directory / f"{engine}-loads", seconds) as group:
        loads = await _wait_for_note(group, "loads")
    if engine == "memory":
        return Result(loads[0], ())
    with run_replicas(engine, directory / f"{engine}-failovers", 0) as group:
        return Result(loads[0], [await _measure_failover(group) for _ in range(failovers)])


async def _wait_for_note(group: Sequence[ReplicaProcess], name: str, since_s: float = 0) -> list[Any]:
    """Wait for values logged under `name`. With `since_s`, only later timestamps count."""
    found: list[Any] = []

    def noted() -> bool:
        found[:] = [note for each in group for note in each.read_marks(name) if not since_s or note > since_s]
        return bool(found)

    await wait_until(noted, what=f"{name} of {', '.join(each.name for each in group)}")
    return found


async def _measure_failover(group: Sequence[ReplicaProcess]) -> float:
    newest_s = max(await _wait_for_note(group, "committed_s"))
    leader = next(each for each in group if newest_s in each.read_marks("committed_s"))
    killed_s = time.monotonic()
    leader.kill()
    others = [each for each in group if each is not leader]
    took_s: float = min(await _wait_for_note(others, "committed_s", killed_s)) - killed_s
    leader.start()
    await _wait_for_note([leader], "started_s", killed_s)
    return took_s


def render_table(results: Mapping[str, Result]) -> Table:
    """Return a table with one row per engine."""
    rows = [
        (
            *(engine, "no" if engine == "memory" else "yes"),
            *(
                cell
                for rate, p50, p99 in result.loads.values()
                for cell in (f"{rate:,.0f}", f"{p50:.2f}", f"{p99:.2f}")
            ),
            *(f"{stat(result.failovers_s):.2f}" if result.failovers_s else "-" for stat in (median, max)),
        )
        for engine, result in results.items()
    ]
    loads = (heading for name in LOADS for heading in (f"{name}: /s", "p50 ms", "p99 ms"))
    headings = ("engine", "fsync", *loads, "failover: median s", "max s")
    return make_terminal_table("engines, three replicas on one machine (memory: one)", headings, rows, words=2)


@click.command(help=__doc__)
@click.option("--engine", "engines", multiple=True, type=click.Choice(ENGINES), default=ENGINES, help="Repeatable.")
@click.option("--failovers", type=click.IntRange(1), default=20, show_default=True)
@click.option("--seconds", type=click.FloatRange(0.1), default=6.0, show_default=True, help="Time limit per load.")
def main(engines: Sequence[str], failovers: int, seconds: float) -> None:
    """Measure one engine after the other, and print the table."""
    results = {}
    for engine in engines:
        click.echo(f"{engine} ...", err=True)
        results[engine] = run_benchmark(partial(measure, engine=engine, failovers=failovers, seconds=seconds))
    Console(width=130).print(render_table(results))


if __name__ == "__main__":
    if sys.argv[1:2] == ["replica"]:
        engine_name, ports, number, directory, seconds, endpoints = sys.argv[2:]
        group = tuple(Peer(f"r{place}", HOST, int(port)) for place, port in enumerate(ports.split(",")))
        own: dict[str, Any] = {"endpoints": endpoints} if engine_name == "etcd" else {}
        of_replica = ENGINES[engine_name](
            peers=group, data_dir=Path(directory), listen_port=group[int(number)].port, **own
        )
        asyncio.run(run_replica(of_replica, f"r{number}", float(seconds)))
    main()
