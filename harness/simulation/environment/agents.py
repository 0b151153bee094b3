"""Runs real agents as simulated processes, each on a machine with its services. Only their HTTP server is left out."""

import asyncio
from collections.abc import Callable
from functools import partial
from http import HTTPStatus

from attrs import define, field

from callboard.agent.agent import Agent
from callboard.agent.contract import Reply, RequestError, format_version
from callboard.agent.settings import AgentSettings
from callboard.core.state.table_view import TableView
from callboard.testing.simulated_cluster import NodeProcess, SimulatedCluster
from callboard.testing.virtual_time import call_outside
from harness.simulation.environment.services import RETRY_S, Link, SentPoll, ServiceProcess
from harness.simulation.goals import AgentGoal
from harness.simulation.monitors.shards import ShardMonitor
from harness.simulation.plan import AGENTS_NAMESPACE, RESTART_MS, Plan

WIND_DOWNS_MS = (0, 0, 30, 200, 10_000)
"""Each service draws one. The last is longer than any agent allows."""


class AgentProcess(NodeProcess):
    """An agent's process, from start to exit."""

    agent: Agent
    view: TableView | None = None
    """The owners that a router on its machine has last been told."""


@define(eq=False)
class Machine:
    """A node with an agent and its services. A supervisor restarts each of them, until the machine is retired.

    Attributes:
        name: The agent's name. A second machine may use the same one.
        runs_command: Whether the service is the agent's command. Otherwise, it starts on its own, as in a pod.
        services: Every service process that has run here.
    """

    name: str
    node: str
    runs_command: bool
    link: Link = field(init=False)
    process: AgentProcess = field(init=False)
    """The agent's latest process."""
    services: list[ServiceProcess] = field(init=False, factory=list)

    def list_living(self) -> list[ServiceProcess]:
        """Return the services that are alive."""
        return [each for each in self.services if each.alive]


@define(eq=False)
class Agents:
    """All agents and services of a run."""

    cluster: SimulatedCluster
    plan: Plan
    monitor: ShardMonitor
    machines: list[Machine] = field(init=False, factory=list)
    """Those that are not retired."""
    _added: int = field(init=False, default=0)

    def add_machine(self, name: str = "") -> Machine:
        """Start an agent and its service on a new node. By default, the agent has the node's name."""
        self._added += 1
        node = f"a{self._added}"
        machine = Machine(name or node, node, runs_command=self._added % 2 == 1)
        machine.link = Link(self.cluster.random(f"link of {node}"), partial(self._deliver, machine))
        self.machines.append(machine)
        self.start_agent(machine)
        return machine

    def retire(self, machine: Machine) -> None:
        """Kill all processes of a machine for good."""
        self.machines.remove(machine)
        for service in machine.list_living():
            self.kill_service(service)
        self.kill_agent(machine)

    # -- agents --------------------------------------------------------------------------------------------------------

    def start_agent(self, machine: Machine) -> None:
        """Start a machine's agent unless it runs, and also a service unless one has survived."""
        if machine not in self.machines or machine.node in self.cluster.processes:
            return
        process = machine.process = self.cluster.add_process(AgentProcess, machine.node)
        settings = AgentSettings(
            cluster=tuple(self.cluster.addresses.split(",")),
            namespace=AGENTS_NAMESPACE,
            shards=self.plan.shards,
            name=machine.name,
            address=f"{machine.node}:7000",
        )
        process.agent = process.call(lambda: Agent(settings, self.cluster.make_system(machine.node), None))
        process.program = process.start(self._run_agent(process))
        if not machine.list_living():
            self.start_service(machine, is_descendant=machine.runs_command)

    async def _run_agent(self, process: AgentProcess) -> None:
        """Start the agent, and follow its owners as a router does."""
        process.agent.start()
        while not process.agent.failure:
            try:
                process.view = await process.agent.await_owners(format_version(process.view) if process.view else "")
            except RequestError:
                await asyncio.sleep(RETRY_S)
        self.monitor.report_violation("NoUnexpectedErrors", f"{process.name} has failed: {process.agent.failure}")

    def kill_agent(self, machine: Machine) -> None:
        """Kill a machine's agent, like SIGKILL. Its services live on, even its descendants."""
        if machine.process.alive:
            self.cluster.kill(machine.process)
            if any(service.list_served() for service in machine.services):
                self.monitor.record_goal(AgentGoal.OUTLIVED)

    async def stop_agent(self, machine: Machine, *, has_command_exited: bool = False) -> None:
        """Let an agent hand off its shards and exit, as it does after SIGTERM or the exit of its command."""
        process = machine.process
        descendants = [each for each in machine.list_living() if each.parent is process]

        async def stop() -> None:
            if has_command_exited:
                process.agent.record_death()
            await process.agent.leave("the command has exited" if has_command_exited else "the agent is stopping")
            process.program.cancel()
            await process.agent.stop()

        for service in descendants if has_command_exited else ():
            self.kill_service(service)
        if (stopped := await self.cluster.run_until_done(process, stop())) is not None:
            stopped.result()
            self.kill_agent(machine)
        for service in descendants:
            self.kill_service(service)

    def _deliver(
        self, machine: Machine, sent: SentPoll, respond: Callable[[Reply | None], None]
    ) -> asyncio.Task[None] | None:
        if machine.process.alive:
            return machine.process.start(self.answer(machine.process, sent, respond))
        respond(None)
        return None

    async def answer(self, process: AgentProcess, sent: SentPoll, respond: Callable[[Reply | None], None]) -> None:
        """Do the work of the agent's HTTP server for one poll."""
        try:
            respond(await process.agent.lease(sent.poll, is_descendant=sent.sender.parent is process))
        except RequestError as error:
            if error.status is HTTPStatus.CONFLICT:
                self.monitor.record_goal(AgentGoal.REFUSED)
            elif error.status is not HTTPStatus.SERVICE_UNAVAILABLE:
                self.monitor.report_violation("NoUnexpectedErrors", f"{process.name} rejects {sent.poll}: {error}")
            respond(None)

    # -- services ------------------------------------------------------------------------------------------------------

    def start_service(self, machine: Machine, *, is_descendant: bool = False) -> ServiceProcess:
        """Start another process of the service. Its clock drifts independently of the agent's."""
        name = f"{machine.node}/{len(machine.services) + 1}"
        random, error = self.cluster.random(name), self.plan.clock_error_ppm / 1_000_000
        service = ServiceProcess(
            name,
            clock_rate=1 + random.choice([-error, random.uniform(-error, error)]),
            link=machine.link,
            parent=machine.process if is_descendant else None,
            wind_down_ms=random.choice(WIND_DOWNS_MS),
        )
        machine.services.append(service)
        self.cluster.processes[name] = service
        program = service.start(service.run(self.monitor.on_reply_taken))
        call_outside(program.add_done_callback, partial(self._on_service_left, machine, service))
        return service

    def _on_service_left(self, machine: Machine, service: ServiceProcess, program: asyncio.Task[None]) -> None:
        program.result()
        self.kill_service(service)
        self.cluster.loop.call_later(RESTART_MS / 1000, self.restart_service, machine)

    def restart_service(self, machine: Machine) -> None:
        """Start a service, as a supervisor would, unless the machine has one."""
        if machine in self.machines and not machine.list_living():
            self.start_service(machine, is_descendant=machine.runs_command)

    def kill_service(self, service: ServiceProcess) -> None:
        """Kill a service, like SIGKILL. Its agent is not told."""
        service.kill()
        self.cluster.processes.pop(service.name, None)
