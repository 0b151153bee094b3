"""Route actor calls through real Dapr sidecars while replicas and sidecars fail.

DAPRD is a space-separated list of daprd binaries. Each version runs against its own three replicas, and then all
versions run together, as during an upgrade. If DAPR_SENTRY names a Sentry binary, each run is repeated with mutual TLS.
Sentry 1.18.3 serves health checks on every interface; everything else stays on 127.0.0.1.

An actor counts as active in an application from its first call until the sidecar deactivates it or exits. The command
fails if an actor is active in two applications, or if calls do not recover after a step. The last step is a control: a
frozen sidecar cannot deactivate its actors, so it must produce duplicates.
"""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import click
from aiohttp import web
from attrs import Factory, define
from rich.console import Console

from harness.cluster.processes import HOST, Cluster, PortLease, Process, ProcessError, ServerProcess, wait_until
from harness.tools.documents import make_terminal_table

ACTORS = tuple(f"actor-{number}" for number in range(60))
SIDECARS = 4
TURN_S = 0.04
SCRAPE_PAUSE_S = 0.3
CALL_TIMEOUT_S = 60.0
DEADLINE_S = 120.0
CONTROL = "control: a sidecar is frozen"
FLAGS_FOR_1_16 = ("--disseminate-timeout", "6s", "--member-grace-period", "60s")
"""Replicas need these flags while sidecars of 1.16 run (spec/guide/dapr.md)."""
RESOURCES = {
    # Actor calls need no name resolution. This resolver sends nothing, whereas the default advertises over mDNS.
    "config.yaml": {"kind": "Configuration", "spec": {"nameResolution": {"component": "kubernetes"}}},
    "resources/store.yaml": {
        "kind": "Component",
        "spec": {
            "type": "state.in-memory",
            "version": "v1",
            "metadata": [{"name": "actorStateStore", "value": "true"}],
        },
    },
}
BINARY = click.Path(exists=True, dir_okay=False, executable=True, resolve_path=True, path_type=Path)
BINARY.envvar_list_splitter = " "  # type: ignore[misc]


@define
class Observations:
    """What callers and applications saw during one step."""

    calls: int = 0
    failures: Counter[str] = Factory(Counter)
    longest_call_s: float = 0.0
    active_twice: set[str] = Factory(set)


class Sidecar(Process):
    """A daprd process, with an in-process application and a caller that calls every actor through it."""

    def __init__(self, trial: Trial, binary: Path, ports: Sequence[int]) -> None:
        name, directory = f"sidecar-{len(trial.sidecars) + 1}", trial.cluster.directory
        self.app_port, self.http_port, grpc_port, internal_port = ports
        flags = (
            f"--app-id trial --app-port {self.app_port} --dapr-http-port {self.http_port} --dapr-grpc-port {grpc_port} "
            f"--dapr-internal-grpc-port {internal_port} --dapr-internal-grpc-listen-address {HOST} "
            f"--dapr-listen-addresses {HOST} --enable-metrics=false "
            f"--placement-host-address {','.join(trial.cluster.addresses)}"
        ).split()
        flags += ["--config", str(directory / "config.yaml"), "--resources-path", str(directory / "resources")]
        environment = {"DAPR_HOST_IP": HOST}
        if trial.sentry is not None:
            flags += ["--enable-mtls", "--sentry-address", trial.sentry[0]]
            environment["DAPR_TRUST_ANCHORS"] = trial.sentry[1].read_text()
        super().__init__(name, [str(binary), *flags], directory / f"{name}.txt", environment)
        self.trial = trial
        self.active: set[str] = set()
        self.answered: set[str] = set()
        """The actors called successfully through this sidecar since the tables settled or a call last failed."""

    async def serve_application(self, request: web.BaseRequest) -> web.Response:
        """Handle a request from daprd as an application with one actor type."""
        match request.method, request.path.split("/")[1:]:
            case "GET", ["dapr", "config"]:
                return web.json_response({"entities": ["Cart"]})
            case "GET", ["dapr", "subscribe"]:
                return web.json_response([])
            case "DELETE", ["actors", _, actor]:
                self.active.discard(actor)
            case "PUT", ["actors", _, actor, "method", _] if self.alive:
                if any(other is not self and actor in other.active and other.alive for other in self.trial.sidecars):
                    self.trial.seen.active_twice.add(actor)
                self.active.add(actor)
                await asyncio.sleep(TURN_S)
        return web.Response()

    async def is_ready(self, session: aiohttp.ClientSession) -> bool:
        """Return whether daprd reports that it is ready for calls."""
        try:
            async with session.get(f"http://{HOST}:{self.http_port}/v1.0/healthz") as response:
                return self.wanted and response.ok
        except (aiohttp.ClientError, TimeoutError):
            return False

    async def call_forever(self, session: aiohttp.ClientSession) -> None:
        """Call the actors in a loop, ignoring calls that finish after the trial has stopped this sidecar."""
        while True:
            await wait_until(lambda: self.is_ready(session), deadline_s=float("inf"), what=self.name)
            for actor in random.sample(ACTORS, len(ACTORS)):
                began, failure = time.monotonic(), None
                try:
                    async with session.put(
                        f"http://{HOST}:{self.http_port}/v1.0/actors/Cart/{actor}/method/add"
                    ) as reply:
                        failure = None if reply.ok else await reply.text()
                except (aiohttp.ClientError, TimeoutError) as error:
                    failure = repr(error)
                if not self.wanted:
                    break
                seen = self.trial.seen
                seen.calls += 1
                seen.longest_call_s = max(seen.longest_call_s, time.monotonic() - began)
                if failure is None:
                    self.answered.add(actor)
                else:
                    seen.failures[failure] += 1
                    self.answered.clear()
                    await asyncio.sleep(TURN_S)


@define
class Trial:
    """Four sidecars connected to one cluster. `sentry` is Sentry's address and trust anchors file."""

    cluster: Cluster
    sentry: tuple[str, Path] | None
    sidecars: list[Sidecar] = Factory(list)
    seen: Observations = Factory(Observations)

    async def run_steps(self) -> AsyncIterator[str]:
        """Run the steps in sequence, and yield the name of each."""
        first, second, third, fourth = self.sidecars
        for sidecar in (first, second, third):
            sidecar.start()
        yield "three sidecars start"
        fourth.start()
        yield "a fourth one starts"
        leader = await self.leader()
        leader.kill()
        yield "the leader is killed"
        leader.start()
        await self.cluster.wait_ready()
        leader = await self.leader()
        await leader.suspend()
        await self.leader()
        leader.resume()
        yield "the leader is frozen until another is elected"
        await first.stop()
        yield "a sidecar is stopped"
        second.kill()
        yield "a sidecar is killed"
        second.active.clear()
        second.start()
        yield "it restarts at the same address"
        third.wanted = False  # the step waits for the others only
        await third.suspend()
        yield CONTROL

    async def leader(self, sidecars: int | None = None) -> ServerProcess:
        """Wait for a leader with this many sidecars. Reads metrics, as `status` is unavailable with Sentry."""
        found: list[ServerProcess] = []

        async def leads() -> bool:
            _ = [sidecar.pid for sidecar in self.sidecars if sidecar.wanted]  # raises if one has exited
            for server in self.cluster.servers:
                metrics = await server.metrics() if server.alive and not server.frozen else {}
                streams = metrics.get(("dapr_placement_runtimes_total", "default"), 0)
                if metrics.get(("dapr_placement_leader_status", "")) and sidecars in {None, streams}:
                    found.append(server)
            await asyncio.sleep(SCRAPE_PAUSE_S)
            return bool(found)

        what = "a replica leads" if sidecars is None else f"{sidecars} sidecars are connected to the leader"
        await wait_until(leads, deadline_s=DEADLINE_S, what=what)
        return found[0]

    async def recover(self) -> Observations:
        """Wait until all applications host actors and all calls succeed, then return the step's observations."""
        running = [sidecar for sidecar in self.sidecars if sidecar.wanted]
        await self.leader(len(running))
        await wait_until(lambda: all(each.active for each in running), deadline_s=DEADLINE_S, what="actors everywhere")
        for sidecar in running:
            sidecar.answered.clear()
        await wait_until(
            lambda: all(len(each.answered) == len(ACTORS) for each in running),
            deadline_s=DEADLINE_S,
            what="all actors respond through every sidecar",
        )
        seen, self.seen = self.seen, Observations()
        return seen


async def run_trial(binaries: Sequence[Path], sentry: Path | None, directory: Path) -> dict[str, Observations]:
    """Run all steps, assigning `binaries` to sidecars round-robin. Raises ProcessError or TimeoutError."""
    async with AsyncExitStack() as stack:
        lease = PortLease(4 * SIDECARS + 2)
        stack.callback(lease.release)
        cluster = Cluster(directory=directory)
        if any(read_version(binary).startswith("1.16.") for binary in binaries):
            for server in cluster.servers:
                server.command += FLAGS_FOR_1_16
        trial = Trial(cluster, None)
        (directory / "resources").mkdir()
        for name, resource in RESOURCES.items():
            head = {"apiVersion": "dapr.io/v1alpha1", "metadata": {"name": "trial"}}
            (directory / name).write_text(json.dumps(head | resource))
        if sentry is not None:
            port, health_port = lease.ports[-2:]
            address, anchors = trial.sentry = f"{HOST}:{port}", directory / "issuer" / "ca.crt"
            anchors.parent.mkdir()
            flags = (
                f"--port {port} --listen-address {HOST} --healthz-port {health_port} --healthz-listen-address {HOST}"
            )
            files = ("--issuer-credentials", str(anchors.parent), "--config", str(directory / "config.yaml"))
            command = [str(sentry), *flags.split(), "--enable-metrics=false", *files]
            ca = Process("sentry", command, directory / "sentry.txt")
            stack.callback(ca.kill)
            ca.start()
            await wait_until(lambda: ca.pid > 0 and anchors.exists(), what="Sentry's certificate")
            for server in cluster.servers:
                server.command += ["--tls-enabled", "--trust-anchors-file", str(anchors), "--sentry-address", address]
        await stack.enter_async_context(cluster)
        timeout = aiohttp.ClientTimeout(total=CALL_TIMEOUT_S)
        session = await stack.enter_async_context(aiohttp.ClientSession(timeout=timeout))
        for at in range(SIDECARS):
            sidecar = Sidecar(trial, binaries[at % len(binaries)], lease.ports[4 * at : 4 * at + 4])
            trial.sidecars.append(sidecar)
            runner = web.ServerRunner(web.Server(sidecar.serve_application))
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            await web.TCPSite(runner, HOST, sidecar.app_port).start()
            stack.callback(sidecar.kill)
            stack.callback(asyncio.create_task(sidecar.call_forever(session)).cancel)
        steps: dict[str, Observations] = {}
        async for step in trial.run_steps():
            click.echo(f"  {step}: ", nl=False, err=True)
            seen = steps[step] = await trial.recover()
            click.echo(f"{seen.calls} calls, the longest {seen.longest_call_s:.1f} s", err=True)
            for failure, count in seen.failures.most_common(3):
                click.echo(f"    {count} failed: {failure}", err=True)
            if bool(seen.active_twice) != (step == CONTROL):
                raise ProcessError(f"{step}: {len(seen.active_twice)} actors were active in two applications")
        return steps


def read_version(binary: Path) -> str:
    """Return the version of a daprd binary. Raises BadParameter if it prints none."""
    reply = subprocess.run([binary, "--version"], capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    if reply.returncode or len(reply.stdout.split()) != 1:
        raise click.BadParameter(f"{binary} --version printed no daprd version", param_hint="DAPRD")
    return reply.stdout.strip()


@click.command(help=__doc__)
@click.argument("daprd", nargs=-1, envvar="DAPRD", type=BINARY)
@click.option(
    "--sentry", envvar="DAPR_SENTRY", type=BINARY, help="Path to the Sentry binary.  [environment: DAPR_SENTRY]"
)
def main(daprd: tuple[Path, ...], sentry: Path | None) -> None:
    """Run every configuration and print the results."""
    if not 0 < len(daprd) <= SIDECARS:
        raise click.UsageError(f"expected 1 to {SIDECARS} daprd binaries, got {len(daprd)}: set DAPRD=path/to/daprd")
    versions = {binary: read_version(binary) for binary in daprd}
    rows = []
    for binaries in [*([binary] for binary in daprd), *([daprd] if len(daprd) > 1 else [])]:
        for ca in (None, sentry) if sentry else (None,):
            cells = [" ".join(versions[binary] for binary in binaries), "mutual" if ca else "no"]
            click.echo(f"daprd {cells[0]}, {cells[1]} TLS", err=True)
            directory = Path(tempfile.mkdtemp(prefix="callboard-daprd-"))
            try:
                steps = asyncio.run(run_trial(binaries, ca, directory))
            except (TimeoutError, ProcessError) as error:
                raise click.ClickException(f"{error}\nThe logs are in {directory}") from None
            shutil.rmtree(directory)
            control, seen = steps.pop(CONTROL), steps.values()
            sums = [sum(each.calls for each in seen), sum(each.failures.total() for each in seen)]
            longest = f"{max(each.longest_call_s for each in seen):.1f}"
            rows.append(
                [*cells, *sums, longest, sum(len(each.active_twice) for each in seen), len(control.active_twice)]
            )
    headings = ("daprd", "TLS", "calls", "failed", "longest\ncall (s)", "duplicate\nactors", "duplicates\nin control")
    Console().print(make_terminal_table("Dapr sidecars with three callboard replicas", headings, rows, words=2))


if __name__ == "__main__":
    main()
