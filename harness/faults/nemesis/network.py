"""Faults of links: processes that are cut off, and connections that are reset."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from itertools import compress

from harness.cluster.processes import wait_until
from harness.faults.cluster import ETCD, RAFT
from harness.faults.links import Link, heal, to_each
from harness.faults.schedules import FaultSpec
from harness.faults.world import Course, NoEffectError, World, register_fault

REPLY_DEADLINE_S = 60.0
"""How long a fault waits for a server that answers through its links: longer than others are kept down or frozen."""


async def pick_targets(spec: FaultSpec, world: World) -> list[str]:
    """Return whom a fault of links hits: a replica, a drawn host, half of all, or names."""
    cluster = world.cluster
    if spec.target == "half":
        everybody = [*cluster.replicas, *cluster.hosts, *cluster.clients]
        return sorted(world.random.sample(everybody, len(everybody) // 2))
    if spec.target == "host":
        return await world.pick("one", cluster.hosts)
    return await world.pick(spec.target, cluster.replicas)


def find_links(hit: Collection[str], world: World, *, from_replicas: bool = False) -> list[Link]:
    """Return the links from `hit` to all other ends. `from_replicas`: return only those to replicas and to etcd."""
    replicas, found = world.cluster.replicas, []
    for link in world.cluster.links.values():
        other_end = link.target if link.source in hit else link.source
        # A member of etcd stands for itself: also the replica of the same name is cut off from it.
        crosses = (link.source in hit) != (link.target.removesuffix(RAFT) in hit)
        if crosses and (not from_replicas or other_end.removesuffix(RAFT).removesuffix(ETCD) in replicas):
            found.append(link)
    return found


async def filter_responsive(links: Iterable[Link]) -> list[Link]:
    """Return those of the links through which a gRPC server answers now."""
    asked = [link for link in links if not link.target.endswith(RAFT)]
    return list(compress(asked, await asyncio.gather(*(link.is_responsive() for link in asked))))


async def wait_responsive(links: list[Link]) -> list[Link]:
    """Wait until a server answers through some of the links, if any, and return these. Raises TimeoutError."""
    found: list[Link] = []

    async def some() -> bool:
        found[:] = await filter_responsive(links)
        return bool(found) or not links

    await wait_until(some, deadline_s=REPLY_DEADLINE_S, what="a server that answers through a link")
    return found


@register_fault
async def partition(spec: FaultSpec, world: World) -> Course:
    """Some processes and callers are cut off, from all others or from the replicas. Nothing comes through (style
    "black_hole"), or connections are refused. The target "all" also cuts the replicas off from each other."""
    hit = await pick_targets(spec, world)
    sides = [[name] for name in hit] if spec.target == "all" else [hit]
    from_replicas = spec.parameters.get("from") == "replicas"
    cut = [link for side in sides for link in find_links(side, world, from_replicas=from_replicas)]
    links = [link for link in world.cluster.links.values() if link in cut]
    asked = await wait_responsive(links)
    yield ",".join(hit) if links else ""
    try:
        await to_each(links, Link.refuse if spec.parameters.get("style") == "refuse" else Link.silence)
        if await filter_responsive(asked):
            raise NoEffectError("servers still answer through links that are cut")
        yield f"servers answered through {len(asked)} of {len(links)} links, and now through none"
    finally:
        await heal()


@register_fault
async def resets(spec: FaultSpec, world: World) -> Course:
    """Connections are reset again and again, at any moment."""
    hit = await pick_targets(spec, world)
    links = find_links(hit, world) if spec.target != "all" else list(world.cluster.links.values())
    asked = await wait_responsive(links)
    yield ",".join(hit) if spec.target != "all" else "every link"

    async def reset() -> None:
        await to_each(links, Link.end_by_resets)
        while True:
            await to_each(links, Link.end_connections)
            await asyncio.sleep(int(spec.parameters["pause_ms"]) / 1000)

    async def seen() -> bool:
        ends = await asyncio.gather(*(link.call(-1) for link in asked), return_exceptions=True)
        return any(isinstance(end, ConnectionResetError) for end in ends)

    resetting = asyncio.ensure_future(reset())
    try:
        await wait_until(seen, deadline_s=REPLY_DEADLINE_S, what="a call that ends with a TCP reset")
        yield "calls end with a TCP reset"
    finally:
        resetting.cancel()
        await asyncio.wait([resetting])
        await heal()
