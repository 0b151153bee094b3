"""A trial that routes actor calls through each sidecar, and looks for duplicate activations.

An actor counts as active in an application from its first call until the sidecar deactivates it or exits. The last step
is a control: a frozen sidecar cannot deactivate its actors, so it must produce duplicates.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import override

import aiohttp
import click
from aiohttp import web
from attrs import Factory, define

from harness.cluster.processes import HOST, ProcessError, wait_until
from harness.dapr.daprd.deployment import DEADLINE_S, SIDECARS, Daprd, Deployment

ACTORS = tuple(f"actor-{number}" for number in range(60))
TURN_S = 0.04
CONTROL = "control: a sidecar is frozen"


@define
class Observations:
    """What callers and applications saw during one step."""

    calls: int = 0
    failures: Counter[str] = Factory(Counter)
    longest_call_s: float = 0.0
    active_twice: set[str] = Factory(set)


class Sidecar(Daprd):
    """A daprd process, with an in-process application and a caller that calls every actor through it."""

    def __init__(self, trial: Trial, binary: Path) -> None:
        super().__init__(trial.deployment, binary)
        self.trial = trial
        self.active: set[str] = set()
        self.answered: set[str] = set()
        """The actors called successfully through this sidecar since the tables settled or a call last failed."""

    @override
    def start(self) -> None:
        self.active.clear()
        super().start()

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

    async def call_forever(self) -> None:
        """Call the actors in a loop, ignoring calls that finish after the trial has stopped this sidecar."""
        while True:
            await wait_until(self.is_ready, deadline_s=float("inf"), what=self.name)
            for actor in random.sample(ACTORS, len(ACTORS)):
                began, failure = time.monotonic(), None
                try:
                    async with self.deployment.session.put(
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
    """Four sidecars connected to one cluster."""

    deployment: Deployment
    sidecars: list[Sidecar] = Factory(list)
    seen: Observations = Factory(Observations)

    async def run_steps(self) -> AsyncIterator[str]:
        """Run the steps in sequence, and yield the name of each."""
        async for step in self.deployment.run_steps():
            yield step
        third = self.sidecars[2]
        third.wanted = False  # the step waits for the others only
        await third.suspend()
        yield CONTROL

    async def recover(self) -> Observations:
        """Wait until all applications host actors and all calls succeed, then return the step's observations."""
        running = [sidecar for sidecar in self.sidecars if sidecar.wanted]
        await self.deployment.leader(len(running))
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


async def run_faults(binaries: Sequence[Path], deployment: Deployment) -> dict[str, Observations]:
    """Run all steps, assigning `binaries` to sidecars round-robin. Raises ProcessError or TimeoutError."""
    deployment.configure_store("state.in-memory")
    stack = deployment.stack
    trial = Trial(deployment)
    for at in range(SIDECARS):
        sidecar = Sidecar(trial, binaries[at % len(binaries)])
        trial.sidecars.append(sidecar)
        runner = web.ServerRunner(web.Server(sidecar.serve_application))
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, HOST, sidecar.app_port).start()
        stack.callback(sidecar.kill)
        stack.callback(asyncio.create_task(sidecar.call_forever()).cancel)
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
