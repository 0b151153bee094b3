"""Another placement cluster that comes in front of the same state store, as after a mistake: `StoreHasOneCluster`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from callboard.host import Actor, Host, method
from callboard.server.settings import HostServiceSettings
from callboard.system import System
from callboard.testing.shared_log import SharedLog
from callboard.testing.virtual_time import Process
from harness.simulation.replicas import PORT, make_replica

if TYPE_CHECKING:
    from harness.simulation.world import World

REPLICA, HOST = "x1", "x2"
TOUCH_MS = 30_000
"""So long a call to the other cluster may take: it waits for the leases of the first one."""


class Ledger(Actor):
    """Has the state of the first cluster's actors of this type."""

    @method
    async def touch(self) -> None:
        """Write what is stored once more."""
        await self.context.save(await self.context.load() or b"[]")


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
        world.store_lost = True
        await asyncio.sleep(for_ms / 1000)
    finally:
        world.store_lost = False
        for process in (replica, host):
            process.kill()
            world.network.fail(process.name)


def _make_system(world: World, node: str) -> System:
    return System(world.network.transport(node), world.loop, world.random(f"{node} {world.now_ns()}"), process_id=int)


async def _serve(world: World) -> None:
    log = SharedLog(world.random("rival"), [REPLICA], lambda _sender, _receiver: True)
    service_settings = HostServiceSettings(slot_bits=world.plan.slot_bits, handoff=world.plan.handoff)
    system = _make_system(world, REPLICA)
    await make_replica(
        REPLICA, [REPLICA], system, lambda machine: log.build_engine(REPLICA, machine), host_service=service_settings
    ).start()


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
    for number in range(world.plan.actors):
        await host.client.actor(Ledger, str(number), timeout_ms=TOUCH_MS).touch()
