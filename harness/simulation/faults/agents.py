"""The faults of agents and their services, and what operators do to their namespace."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from callboard.core.state.shards import SHARD_TYPE
from callboard.testing.shared_log import SharedLog
from harness.simulation.environment.agents import Machine
from harness.simulation.environment.services import ServiceProcess
from harness.simulation.faults.injector import ActiveFault, Injector, Undo
from harness.simulation.plan import AGENTS_NAMESPACE
from harness.simulation.workloads.operators import change

SERVICES_MAX = 2
"""On one machine."""


class AgentInjector(Injector):
    """Adds the kinds of `AGENT_KINDS`. The target of a fault selects a machine."""

    def _pick_machine(self, running: ActiveFault) -> Machine:
        machines = self.world.agents.machines
        return machines[running.fault.target % len(machines)]

    def _pick_service(self, running: ActiveFault) -> ServiceProcess | None:
        """Return the machine's service that holds the most shards."""
        return max(self._pick_machine(running).list_living(), key=lambda each: len(each.fences), default=None)

    async def _sleep(self, running: ActiveFault) -> None:
        await asyncio.sleep(running.fault.for_ms / 1000)

    # -- polls ---------------------------------------------------------------------------------------------------------

    @contextmanager
    def _count_messages(self, running: ActiveFault, machine: Machine) -> Iterator[None]:
        before = machine.link.effects
        yield
        running.effects += machine.link.effects - before

    async def lose_polls(self, running: ActiveFault) -> None:
        """Lose, delay and repeat some of a machine's polls and replies."""
        machine = self._pick_machine(running)
        with self._count_messages(running, machine):
            machine.link.lossy += 1
            await self._sleep(running)
            machine.link.lossy -= 1

    async def cut_service(self, running: ActiveFault) -> None:
        """Lose all of a machine's polls and replies."""
        machine = self._pick_machine(running)
        with self._count_messages(running, machine):
            machine.link.broken += 1
            await self._sleep(running)
            machine.link.broken -= 1

    # -- services ------------------------------------------------------------------------------------------------------

    def freeze_service(self, running: ActiveFault) -> Undo | None:
        """Pause a service, possibly for longer than its lease."""
        return self._freeze(running, self._pick_service(running))

    def kill_service(self, running: ActiveFault) -> Undo | None:
        """Kill a service without telling its agent, and restart it later."""
        if (service := self._pick_service(running)) is None:
            return None
        running.effects += 1
        self.world.agents.kill_service(service)
        return partial(self.world.agents.restart_service, self._pick_machine(running))

    def stop_service(self, running: ActiveFault) -> None:
        """Let a service hand off its shards and exit. Its supervisor restarts it."""
        if (service := self._pick_service(running)) is not None:
            running.effects += 1
            service.is_leaving = True

    def second_client(self, running: ActiveFault) -> None:
        """Start a second process of a service, which stays."""
        machine = self._pick_machine(running)
        if len(machine.list_living()) < SERVICES_MAX:
            running.effects += 1
            self.world.agents.start_service(machine)

    def sicken_service(self, running: ActiveFault) -> Undo | None:
        """Let a service report that it is unhealthy."""
        if (service := self._pick_service(running)) is None:
            return None
        running.effects += 1
        service.unhealthy = "its disk is full"
        return partial(setattr, service, "unhealthy", "")

    # -- agents --------------------------------------------------------------------------------------------------------

    def freeze_agent(self, running: ActiveFault) -> Undo | None:
        """Pause an agent, while its service runs."""
        return self._freeze(running, self._pick_machine(running).process)

    def cut_agent(self, running: ActiveFault) -> Undo:
        """Partition an agent from the replicas."""
        return self._cut(running, self._list_links(self._pick_machine(running).node, self.world.replica_names))

    def kill_agent(self, running: ActiveFault) -> Undo:
        """Kill an agent, whose service lives on, and later restart it under the same name."""
        machine = self._pick_machine(running)
        running.effects += machine.process.alive
        self.world.agents.kill_agent(machine)
        return partial(self.world.agents.start_agent, machine)

    async def stop_agent(self, running: ActiveFault, *, has_command_exited: bool = False) -> None:
        """Stop an agent gracefully, and restart it."""
        machine = self._pick_machine(running)
        if machine.process.alive:
            running.effects += 1
            await self.world.agents.stop_agent(machine, has_command_exited=has_command_exited)
            await self._sleep(running)
            self.world.agents.start_agent(machine)

    async def end_command(self, running: ActiveFault) -> None:
        """Kill an agent's command and its descendants. A service that is none of them lives on, as in a container."""
        await self.stop_agent(running, has_command_exited=True)

    def add_agent(self, running: ActiveFault) -> None:
        """Start another machine."""
        if len(self.world.agents.machines) < self.world.plan.agents + 2:
            running.effects += 1
            self.world.agents.add_machine()

    def twin_agent(self, running: ActiveFault) -> Undo:
        """For a while, run a second machine whose agent has the name of another."""
        running.effects += 1
        return partial(self.world.agents.retire, self.world.agents.add_machine(self._pick_machine(running).name))

    # -- operators -----------------------------------------------------------------------------------------------------

    async def _change(self, running: ActiveFault, method: str, **fields: Any) -> None:
        running.effects += bool(await change(self.world, method, namespace=AGENTS_NAMESPACE, **fields))

    async def drain_agent(self, running: ActiveFault) -> None:
        """Drain or reweight an agent, and revert that later."""
        name, other = self._pick_machine(running).name, running.fault.other
        what, value = ("weight", 1 + other % 400) if other % 3 == 2 else ("draining", 1)
        await self._change(running, "MarkHost", host=name, **{what: value})
        await self._sleep(running)
        while await change(self.world, "MarkHost", namespace=AGENTS_NAMESPACE, host=name, **{what: 0}) is None:
            pass

    async def remove_agent(self, running: ActiveFault) -> None:
        """Remove a running agent, which then rejoins."""
        await self._change(running, "RemoveHost", host=self._pick_machine(running).name)

    async def move_shard(self, running: ActiveFault) -> None:
        """Move a shard to an agent."""
        shard, name = running.fault.other % self.world.plan.shards, self._pick_machine(running).name
        await self._change(running, "MoveActor", actor_type=SHARD_TYPE, actor_id=str(shard), host=name)

    async def lengthen_lease(self, running: ActiveFault) -> None:
        """Lengthen the agents' lease by the fault's duration."""
        await self._change(
            running, "ConfigureNamespace", lease_ms=self.world.plan.handoff.lease_ms + running.fault.for_ms
        )

    def replace_cluster(self, running: ActiveFault) -> None:
        """Destroy all replica disks, and start a new cluster at the same addresses."""
        if not self._replica_lost and isinstance(self.world.log, SharedLog):
            self._replica_lost = True
            running.effects += 1
            self.world.lose_cluster(has_backup=False)
