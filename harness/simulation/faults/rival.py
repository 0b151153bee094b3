"""Another cluster that takes the state store (`StoreHasOneCluster`) or an address (`CallsStayInCluster`)."""

import asyncio

from callboard.core.state.commands import TakeStore
from callboard.host import Actor, Host, method
from callboard.host.common.invocation import Caller, Invocation
from callboard.host.runtime.calls.dispatcher import PendingCall
from callboard.server.settings import HostServiceSettings
from callboard.system import System
from callboard.testing.cluster import STEADY
from callboard.testing.shared_log import SharedLog
from callboard.testing.virtual_time import Process
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.replicas import PORT, make_replica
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


async def take_store(world: World, for_ms: int) -> None:
    """Let a cluster of one replica and one host take the state store, use all lists, and end after `for_ms`."""
    replica, host = Process(REPLICA), Process(HOST)
    world.others += replica, host
    try:
        for process, program in ((replica, _serve), (host, _use)):
            started = await world.run_until_done(process, program(world))
            if started is None:
                return
            started.result()
        await asyncio.sleep(for_ms / 1000)
    finally:
        world.store_lost = False
        for process in (replica, host):
            process.kill()
            world.network.fail(process.name)


def _make_system(world: World, node: str) -> System:
    return System(
        world.network.transport(node), world.loop, world.random(f"{node} {world.now_ns()}"), process_id=int, cpu_s=float
    )


async def _serve(world: World, node: str = REPLICA) -> None:
    """Run a replica whose operator lets it take any store."""
    log = SharedLog(world.random("rival"), [node], lambda _sender, _receiver: True, STEADY)
    service_settings = HostServiceSettings(slot_bits=world.plan.slot_bits, handoff=world.plan.handoff)
    system = _make_system(world, node)
    replica = make_replica(
        node, [node], system, lambda machine: log.build_engine(node, machine), host_service=service_settings
    )
    await replica.start()
    log.elect(node)
    epoch = await replica.wait_for_leader_epoch()
    await epoch.leader_runner(world.plan.namespace)
    await epoch.proposer.propose(TakeStore(world.plan.namespace))


async def _use(world: World) -> None:
    host = Host(
        listen=f"{HOST}:7301",
        cluster=f"{REPLICA}:{PORT}",
        actors=[Ledger],
        name=HOST,
        namespace=world.plan.namespace,
        store=world.store,
        system=_make_system(world, HOST),
    )
    await host.start()
    world.store_lost = True
    for number in range(world.plan.actors):
        await host.client.actor(Ledger, str(number), timeout_ms=TOUCH_MS).touch()


async def take_address(world: World, dead: HostProcess, for_ms: int) -> bool:
    """Run a host of another cluster with a dead host's address, namespace and name. Returns whether it joined."""
    replica, host = Process(f"x{len(world.others)}.{dead.node}"), Process(dead.node)
    world.others += replica, host
    try:
        await world.run_until_done(replica, _serve(world, replica.name))
        joining = host.start(_replace_host(world, dead, replica.name))
        await asyncio.sleep(for_ms / 1000)
        return joining.done() and joining.result()
    finally:
        for process in (replica, host):
            process.kill()
            world.network.fail(process.name)


async def _replace_host(world: World, dead: HostProcess, replica: str) -> bool:
    host = Host(
        listen=f"{dead.node}:7301",
        cluster=f"{replica}:{PORT}",
        actors=[Ledger],
        name=dead.name,
        namespace=world.plan.namespace,
        store=SharedStore(replica),
        system=_make_system(world, dead.node),
    )
    dispatch = host._runtime.dispatcher.submit  # noqa: SLF001

    def report_call(call: Invocation, caller: Caller, now_ms: int) -> PendingCall:
        """Report a violation: this cluster has no callers, so any call is misrouted."""
        text = f"another cluster's host at {host.address} accepts a call to {call.actor_type}/{call.actor_id}"
        world.report_violation("CallsStayInCluster", text)
        return dispatch(call, caller, now_ms)

    host._runtime.dispatcher.submit = report_call  # type: ignore[method-assign]  # noqa: SLF001
    await host.start()
    return True
