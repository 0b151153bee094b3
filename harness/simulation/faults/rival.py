"""Another cluster that takes the state store (`StoreHasOneCluster`) or an address (`CallsStayInCluster`)."""

import asyncio
from typing import override

from callboard.core.state.commands import TakeStore
from callboard.host import Actor, Host, method
from callboard.host.common.invocation import Caller, Invocation
from callboard.host.runtime.calls.dispatcher import PendingCall
from callboard.server.settings import HostServiceSettings
from callboard.testing.cluster import STEADY
from callboard.testing.shared_log import SharedLog
from callboard.testing.simulated_cluster import NodeProcess, ReplicaProcess, SimulatedCluster
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.store import SharedStore
from harness.simulation.environment.world import World

REPLICA, HOST = "x1", "x2"
TOUCH_MS = 30_000
"""Call timeout in the rival cluster, which must first wait out the original cluster's leases."""


class Ledger(Actor):
    """Shares its stored state with the original cluster's `Ledger` actors."""

    @method
    async def touch(self) -> None:
        """Rewrite the stored state unchanged."""
        await self.context.save_bytes(await self.context.load_bytes() or b"[]")


class _Rival(SimulatedCluster):
    """A cluster of one replica and one host on the world's network. Its operator lets it take any store."""

    log: SharedLog

    def __init__(self, world: World, replica: str, host: str) -> None:
        plan = world.plan
        super().__init__(plan.seed, [replica], HostServiceSettings(slot_bits=plan.slot_bits, handoff=plan.handoff))
        self.network, self.processes, self._namespace = world.network, world.processes, plan.namespace
        world.others += 2
        self.start_replica(replica)
        self.replica, self.host = self.replicas[replica], self.add_process(NodeProcess, host)
        self.log = self.replica.call(self.make_shared_log, STEADY)  # so that its heartbeats end with the replica

    @override
    async def _serve(self, process: ReplicaProcess) -> None:
        await super()._serve(process)
        self.log.elect(process.name)
        epoch = await process.replica.wait_for_leader_epoch()
        await epoch.leader_runner(self._namespace)
        await epoch.proposer.propose(TakeStore(self._namespace))

    def build_host(self, name: str, store: SharedStore) -> Host:
        """Return the host, unstarted."""
        return self.make_host(Host, self.host.node, actors=[Ledger], name=name, namespace=self._namespace, store=store)

    @override
    def end(self) -> None:
        self.kill(self.replica)
        self.kill(self.host)


async def take_store(world: World, for_ms: int) -> None:
    """Let another cluster take the state store, use all lists, and end after `for_ms`."""
    rival = _Rival(world, REPLICA, HOST)
    try:
        started = await world.run_until_done(rival.replica, rival.replica.program)
        if started is not None:
            started.result()
            started = await world.run_until_done(rival.host, _use(world, rival))
        if started is not None:
            started.result()
            await asyncio.sleep(for_ms / 1000)
    finally:
        world.store_lost = False
        rival.end()


async def _use(world: World, rival: _Rival) -> None:
    host = rival.build_host(HOST, world.store)
    await host.start()
    world.store_lost = True
    for number in range(world.plan.actors):
        await host.client.actor(Ledger, str(number), timeout_ms=TOUCH_MS).touch()


async def take_address(world: World, dead: HostProcess, for_ms: int) -> bool:
    """Run a host of another cluster with a dead host's address, namespace and name. Returns whether it joined."""
    rival = _Rival(world, f"x{world.others}.{dead.node}", dead.node)
    try:
        await world.run_until_done(rival.replica, rival.replica.program)
        joining = rival.host.start(_replace_host(world, rival, dead.name))
        await asyncio.sleep(for_ms / 1000)
        return joining.done() and joining.result()
    finally:
        rival.end()


async def _replace_host(world: World, rival: _Rival, name: str) -> bool:
    host = rival.build_host(name, SharedStore(rival.replica.name))
    dispatch = host._runtime.dispatcher.submit  # noqa: SLF001

    def report_call(call: Invocation, caller: Caller, now_ms: int) -> PendingCall:
        """Report a violation: this cluster has no callers, so any call is misrouted."""
        text = f"another cluster's host at {host.address} accepts a call to {call.actor_type}/{call.actor_id}"
        world.report_violation("CallsStayInCluster", text)
        return dispatch(call, caller, now_ms)

    host._runtime.dispatcher.submit = report_call  # type: ignore[method-assign]  # noqa: SLF001
    await host.start()
    return True
