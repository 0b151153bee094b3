"""Trials of `sdk_app`, whose reminders and workflows depend on both placement and Dapr's Scheduler."""

import asyncio
import itertools
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, override

import aiohttp
import click
from attrs import Factory, define

from harness.cluster.processes import HOST, Process, ProcessError, kill_all, open_channel, wait_until
from harness.cluster.programs import find_program, suggest_package
from harness.dapr.daprd.deployment import DEADLINE_S, SIDECARS, Daprd, Deployment
from harness.dapr.events import Report, SidecarSpec
from harness.dapr.shell import METHOD, encode
from harness.dapr.tables import read_order

ACTORS = tuple(f"actor-{number}" for number in range(12))
CALL_PAUSE_S = 0.05
WORKFLOW_PAUSE_S = 0.5
SLOW_NEIGHBOR_S = 0.5
"""How long a neighbor delays a round before and after the worker's change. The control shows that this suffices."""
PENDING_S = 30.0
"""A workflow of one second counts as stuck after this long without a fault."""
FAILURES = (aiohttp.ClientError, TimeoutError)


class Pod(Daprd):
    """A daprd process and its application, which start and are killed together."""

    def __init__(self, deployment: Deployment, binary: Path, scheduler_address: str) -> None:
        super().__init__(deployment, binary)
        self.command += ["--scheduler-host-address", scheduler_address]
        name = f"{self.name}-app"
        command = [sys.executable, "-m", f"{__package__}.sdk_app", str(self.app_port)]
        environment = {"DAPR_HTTP_PORT": str(self.http_port), "DAPR_GRPC_PORT": str(self.grpc_port)}
        self._application = Process(name, command, self.log_path.with_stem(name), environment)
        deployment.stack.callback(self.kill)

    @override
    def start(self) -> None:
        self._application.start()
        super().start()

    @override
    def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        super().kill(number)
        self._application.kill(number)

    async def request(self, method: str, path: str) -> Any:
        """Send a request to the application, and return the JSON reply. Raises one of `FAILURES`."""
        url = f"http://{HOST}:{self.app_port}{path}"
        async with self.deployment.session.request(method, url, raise_for_status=True) as reply:
            return await reply.json()

    async def connect_worker(self) -> None:
        """Wait until the pod is ready, and start its workflow worker unless it runs."""

        async def is_ready() -> bool:
            _ = self.pid, self._application.pid  # raises if one has exited
            return await self.is_ready()

        await wait_until(is_ready, deadline_s=DEADLINE_S, what=f"{self.name} is ready")
        await self.request("PUT", "/worker")

    async def disconnect_worker(self) -> None:
        """Stop the workflow worker."""
        await self.request("DELETE", "/worker")

    async def await_workflow(self, number: int) -> None:
        """Wait until a workflow completes. Raises TimeoutError, or ProcessError if its result is wrong."""

        async def has_completed() -> bool:
            state = None
            with suppress(*FAILURES):
                state = await self.request("GET", f"/workflows/{number}")
            if state is None or state[0] in {"PENDING", "RUNNING"}:
                return False
            if state != ["COMPLETED", str(4 * number)]:
                raise ProcessError(f"workflow {number} should return {4 * number}, but ended with {state}")
            return True

        await wait_until(has_completed, deadline_s=DEADLINE_S, what=f"workflow {number} completes")


def start_services(deployment: Deployment, binary: Path) -> tuple[Process, str]:
    """Start the state store and the Scheduler, and return the Scheduler with its address."""
    redis_port, port, health_port, client_port, peer_port = deployment.lease_ports(5)
    redis = find_program("redis-server", suggest_package("redis-server"))
    deployment.start_process("redis", [redis, "--bind", HOST, "--port", str(redis_port), "--save", ""])
    deployment.configure_store("state.redis", redisHost=f"{HOST}:{redis_port}")
    address = f"{HOST}:{port}"
    flags = (
        f"--port {port} --listen-address {HOST} --override-broadcast-host-port {address} --enable-metrics=false "
        f"--healthz-port {health_port} --healthz-listen-address {HOST} --workers 32 "
        f"--etcd-client-port {client_port} --etcd-client-listen-address {HOST} "
        f"--etcd-initial-cluster dapr-scheduler-server-0=http://{HOST}:{peer_port}"
    ).split()
    directory = deployment.cluster.directory
    flags += [
        "--etcd-data-dir",
        str(directory / "scheduler"),
        "--identity-directory-write",
        str(directory / "identity"),
    ]
    return deployment.start_process("scheduler", [str(binary), *flags, *deployment.tls_flags]), address


@define
class Load:
    """Calls actors and starts workflows through one pod."""

    pod: Pod
    calls: int = 0
    failures: int = 0
    reminders: Counter[str] = Factory(Counter)
    """How many reminders each actor had received, as of its last reply."""
    lost_updates: int = 0
    workflows: list[int] = Factory(list)
    """The workflows whose start was acknowledged."""
    completed: int = 0

    async def call_forever(self) -> None:
        """Call each actor in turn."""
        counts = Counter[str]()
        for actor in itertools.cycle(ACTORS):
            try:
                reply = await self.pod.request("POST", f"/counters/{actor}")
            except FAILURES:
                self.failures += 1
            else:
                self.calls += 1
                self.lost_updates += reply["calls"] <= counts[actor]
                counts[actor] = reply["calls"]
                self.reminders[actor] = reply["reminders"]
            await asyncio.sleep(CALL_PAUSE_S)

    async def start_workflows_forever(self) -> None:
        """Start one workflow after another, without waiting for their results."""
        for number in itertools.count(1):
            try:
                await self.pod.request("POST", f"/workflows/{number}")
            except FAILURES:
                self.failures += 1
            else:
                self.workflows.append(number)
            await asyncio.sleep(WORKFLOW_PAUSE_S)

    async def recover(self) -> None:
        """Wait for new reminders and workflows, and for all earlier workflows. Raises TimeoutError or ProcessError."""
        # The first progress that is seen may have been made before the fault.
        await self._await_progress()
        await self._await_progress()
        for number in self.workflows[self.completed :]:
            await self.pod.await_workflow(number)
            self.completed += 1
        if self.lost_updates:
            raise ProcessError(f"the actors lost {self.lost_updates} acknowledged updates")

    async def _await_progress(self) -> None:
        reminders = self.reminders.copy()
        started = len(self.workflows)
        await wait_until(
            lambda: all(self.reminders[actor] > reminders[actor] for actor in ACTORS),
            deadline_s=DEADLINE_S,
            what="each actor responds and has received another reminder",
        )
        await wait_until(lambda: len(self.workflows) > started, deadline_s=DEADLINE_S, what="a workflow starts")


async def run_faults(daprd: Path, scheduler_binary: Path, deployment: Deployment) -> Load:
    """Require calls, reminders and workflows to recover after each fault. Raises ProcessError or TimeoutError."""
    scheduler, address = start_services(deployment, scheduler_binary)
    pods = [Pod(deployment, daprd, address) for _ in range(SIDECARS)]

    async def run_steps() -> AsyncIterator[str]:
        async for step in deployment.run_steps():
            await asyncio.gather(*(pod.connect_worker() for pod in pods if pod.wanted))
            yield step
        await pods[-1].disconnect_worker()
        yield "a workflow worker disconnects"
        await pods[-1].connect_worker()
        yield "it reconnects"
        kill_all(deployment.cluster.servers)
        deployment.cluster.start()
        yield "all replicas restart"
        scheduler.kill()
        scheduler.start()
        yield "the Scheduler restarts"

    steps = run_steps()
    step: str | None = await anext(steps)
    load = Load(pods[2])
    for work in (load.call_forever(), load.start_workflows_forever()):
        deployment.stack.callback(asyncio.create_task(work).cancel)
    while step is not None:
        click.echo(f"  {step}: ", nl=False, err=True)
        await deployment.leader(sum(pod.wanted for pod in pods))
        await load.recover()
        click.echo(f"{load.completed} workflows so far", err=True)
        step = await anext(steps, None)
    return load


async def _join_slowly(address: str, actions: dict[str, Callable[[], Awaitable[None]]]) -> None:
    """Join as another sidecar. Before acknowledging an order, run and remove its entry in `actions`."""
    spec = SidecarSpec(f"{HOST}:1", "neighbor", ("Neighbor",))
    report = partial(Report, namespace=spec.namespace, app_id=spec.app_id)
    async with open_channel(address) as channel:
        stream = channel.stream(METHOD)
        await stream.write(encode(report("REPORT", host=spec)))
        while (message := await stream.read()) is not None:
            order = read_order(message)
            if order.operation in actions:
                await asyncio.sleep(SLOW_NEIGHBOR_S)
                await actions[order.operation]()
                await asyncio.sleep(SLOW_NEIGHBOR_S)
                del actions[order.operation]
            await stream.write(encode(report(order.operation.upper(), version=order.version)))


async def run_reconnect(daprd: Path, scheduler_binary: Path, deployment: Deployment, *, completes: bool) -> None:
    """Disconnect and reconnect the only workflow worker within one round, and then start a workflow.

    The table does not change, but the sidecar has told the Scheduler that it hosts no workflows. It corrects that
    only when it is unlocked again.

    Raises:
        ProcessError: Whether the workflow completed differs from `completes`.
    """
    _scheduler, address = start_services(deployment, scheduler_binary)
    pod = Pod(deployment, daprd, address)
    pod.start()
    await pod.connect_worker()
    await pod.request("POST", "/workflows/1")
    await pod.await_workflow(1)

    actions: dict[str, Callable[[], Awaitable[None]]] = {"lock": pod.disconnect_worker, "unlock": pod.connect_worker}
    leader = await deployment.leader()
    # The neighbor stays, because the round for its departure would repair the defect.
    neighbor = asyncio.create_task(_join_slowly(leader.address, actions))
    deployment.stack.callback(neighbor.cancel)
    await wait_until(lambda: not actions, deadline_s=DEADLINE_S, what="the neighbor's round")

    has_completed = False
    with suppress(TimeoutError):
        async with asyncio.timeout(PENDING_S):
            await pod.request("POST", "/workflows/2")
            await pod.await_workflow(2)
            has_completed = True
    if has_completed != completes:
        outcome = "completed despite the seeded bug" if has_completed else f"was still pending after {PENDING_S:g} s"
        raise ProcessError(f"the workflow {outcome}")
    # If that round lets the workflow complete, nothing but the missing unlock was wrong.
    neighbor.cancel()
    await pod.await_workflow(2)
