"""Puts a user's service into schedules, and builds its processes and agents."""

import os
import shlex
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, cycle, dropwhile
from pathlib import Path
from typing import Self

from attrs import define, evolve, field

from callboard.transport.identity import ClientIdentity, HostIdentity
from harness.checkers.application import APPLICATION
from harness.cluster.agents import NAMESPACE, AgentProcess, ServiceProcess
from harness.cluster.certificates import CertificateAuthority
from harness.cluster.hosts import HostProcess
from harness.cluster.processes import HOST, PortLease
from harness.cluster.programs import MissingProgramError
from harness.faults.application import SERVICE_PROGRAM, copy_environment, resolve_reference
from harness.faults.schedules import Schedule, Service
from harness.faults.service.controls import write_broken_counter
from harness.faults.tls import certify

ROUTER = "router"
"""The agent that tells a `ServiceWorkload` the owners."""
STORE = "store"
"""A port that is left free for a store, which a `ServiceWorkload` can start."""


def add_service(
    schedules: Iterable[Schedule], command: str, directory: str, shards: int | None, application: str | None
) -> list[Schedule]:
    """Return those schedules that run only a service, each with this one.

    Args:
        schedules: The candidates.
        command: The service's command line. It is split into words, but no shell runs it.
        directory: Its working directory.
        shards: Its number of shards; by default that of the schedule.
        application: A `ServiceWorkload` to run, as `DIRECTORY/MODULE[:CLASS]`.

    Raises:
        ValueError: The command cannot be run, or no schedule can run it.
    """
    if problem := find_command_problem(command, directory):
        raise ValueError(problem)
    found = [
        evolve(
            each,
            service=Service((command,), directory, each.service.shards if shards is None else shards),
            application=resolve_reference(application) if application else "",
        )
        for each in schedules
        if each.service and not each.hosts
    ]
    if not found:
        raise ValueError("a service needs a schedule that has a `service` and no hosts")
    return found


def find_command_problem(command: str, directory: str) -> str:
    """Return why a service's command cannot be started in `directory`, or an empty string."""
    try:
        program = next(dropwhile(lambda word: "=" in word, shlex.split(command)), "")
    except ValueError as error:
        return f"cannot split the command {command!r} into words: {error}"
    if not program or not shutil.which(Path(directory, program) if os.sep in program else program):
        return f"cannot run {command!r} in {directory}: {program!r} is not an executable file, or not in PATH"
    return ""


@define(eq=False)
class ServiceSetup:
    """A context manager that reserves the ports of a schedule's service, if it has one, and builds its processes."""

    directory: Path
    schedule: Schedule
    authority: CertificateAuthority | None
    _lease: PortLease = field(init=False)
    _addresses: dict[str, str] = field(init=False)

    def __enter__(self) -> Self:
        names = [*chain(*self.schedule.agent_names.items()), ROUTER, STORE] if self.schedule.service else []
        self._lease = PortLease(len(names))
        self._addresses = {name: f"{HOST}:{port}" for name, port in zip(names, self._lease.ports, strict=True)}
        return self

    def __exit__(self, *_: object) -> None:
        self._lease.release()

    @property
    def upstreams(self) -> dict[tuple[str, str], str]:
        """The address of each agent, by the pair of its service and itself."""
        return {(service, agent): self._addresses[agent] for service, agent in self.schedule.agent_names.items()}

    def make_agents(self, dial: Callable[[str], Sequence[str]], replicas: Sequence[str]) -> dict[str, AgentProcess]:
        """Return the unstarted agents. Each reaches the replicas at `dial(name)`, but the router does so directly."""
        found = {
            agent: self._make_agent(agent, dial(agent), advertise=self._addresses[service])
            for service, agent in self.schedule.agent_names.items()
        }
        if self.schedule.application and not self.schedule.hosts:
            found[ROUTER] = self._make_agent(ROUTER, replicas)
        return found

    def _make_agent(self, name: str, replicas: Sequence[str], **options: object) -> AgentProcess:
        assert self.schedule.service
        options |= {"shards": self.schedule.service.shards, "listen": self._addresses[name]}
        environment = {"CALLBOARD_ADDRESS": ",".join(replicas), "PYTHONWARNINGS": "default"}
        if self.authority:
            identity = (ClientIdentity if name == ROUTER else HostIdentity)(NAMESPACE, name)
            environment |= certify(self.authority, self.directory, identity)
        return AgentProcess(name, self.directory, options, environment)

    def make_services(self, agents: Mapping[str, str]) -> dict[str, ServiceProcess]:
        """Return the unstarted services, given the address at which each reaches its agent.

        Raises:
            MissingProgramError: A command's program is not installed.
        """
        if not (service := self.schedule.service):
            return {}
        home = str(write_broken_counter(service.bug, self.directory / "service")) if service.bug else service.directory
        found = {}
        for name, command in zip(self.schedule.agent_names, cycle(service.commands), strict=False):
            if problem := find_command_problem(command, home):
                raise MissingProgramError(problem)
            words = ["/usr/bin/env", f"--chdir={home}", *shlex.split(command)]
            environment = self._build_environment(agents[name]) | {"PORT": self._addresses[name].rpartition(":")[2]}
            found[name] = ServiceProcess(name, words, self.directory / f"{name}.log", environment)
            found[name].address = self._addresses[name]
        return found

    def make_workload(self) -> HostProcess:
        """Return the unstarted process of the schedule's `ServiceWorkload`."""
        module = [SERVICE_PROGRAM, "workload", self.schedule.application, str(self.directory)]
        options, environment = {"seed": str(self.schedule.seed)}, self._build_environment(self._addresses[ROUTER])
        return HostProcess(APPLICATION, 0, self.directory, module=module, options=options, environment=environment)

    def _build_environment(self, agent: str) -> dict[str, str]:
        return copy_environment() | {"CALLBOARD_AGENT": f"http://{agent}", "STORE_ADDRESS": self._addresses[STORE]}
