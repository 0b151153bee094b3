"""Faults of links: partitions, resets, latency, bandwidth limits and slicing."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from itertools import compress

from harness.cluster.processes import wait_until
from harness.faults.cluster import ETCD, RAFT
from harness.faults.links import DOWNSTREAM, REPLY_S, SLICE_PAUSE_MS, STORE, UPSTREAM, Link, apply_to_links, heal
from harness.faults.nemesis.registry import Choice, Course, Nemesis, NoEffectError, Number
from harness.faults.schedules import CALL_TIMEOUT_MS, ELECTION_MS, SHORT, FaultSpec, Schedule
from harness.faults.world import World

REPLY_DEADLINE_S = 60.0
"""How long to wait for a reachable server. Exceeds the time for which other faults keep one down or paused."""
TARGETS = ("leader", "follower", "host")
FROM = Choice(("all", "replicas"))
TIMEOUTS_MS = sorted(
    {
        SHORT.tick_ms,
        SHORT.drain_ms,
        ELECTION_MS // 2,
        ELECTION_MS,
        SHORT.lease_ms,
        SHORT.failure_timeout_ms,
        CALL_TIMEOUT_MS,
    }
)
"""Generated latencies, which jitter spreads to both sides of each timeout."""
GRAY_DURATIONS_S = (4.5, 8.0, 30.0)
"""The longest exceeds the failover bound, so a leader that is slow or only partly reachable has to step down."""


async def pick_targets(spec: FaultSpec, world: World) -> list[str]:
    """Resolve a link fault's target to endpoint names."""
    cluster = world.cluster
    if spec.target == "half":
        everybody = [*cluster.replicas, *cluster.hosts, *cluster.clients]
        return sorted(world.random.sample(everybody, len(everybody) // 2))
    if spec.target == "host":
        return await world.pick("one", cluster.hosts)
    return await world.pick(spec.target, cluster.replicas)


def find_links(hit: Collection[str], world: World, *, from_replicas: bool = False) -> list[Link]:
    """Return the links between `hit` and other endpoints except the store, or only replicas and etcd if requested."""
    replicas, found = world.cluster.replicas, []
    for link in world.cluster.links.values():
        other_end = link.target if link.source in hit else link.source
        # An etcd member is a separate endpoint, so it is also cut off from the replica with the same name.
        crosses = link.target != STORE and (link.source in hit) != (link.target.removesuffix(RAFT) in hit)
        if crosses and (not from_replicas or other_end.removesuffix(RAFT).removesuffix(ETCD) in replicas):
            found.append(link)
    return found


async def filter_responsive(links: Iterable[Link]) -> list[Link]:
    """Return the links through which a gRPC server currently responds."""
    asked = [link for link in links if not link.target.endswith(RAFT)]
    return list(compress(asked, await asyncio.gather(*(link.is_responsive() for link in asked))))


async def wait_responsive(links: list[Link]) -> list[Link]:
    """Return the responsive links, waiting until there is one unless `links` is empty."""
    found: list[Link] = []

    async def some() -> bool:
        found[:] = await filter_responsive(links)
        return bool(found) or not links

    await wait_until(some, deadline_s=REPLY_DEADLINE_S, what="a server that answers through a link")
    return found


async def measure_slowest(
    links: Iterable[Link], probe: Callable[[Link], Awaitable[float | None]], least_s: float
) -> float:
    """Probe links until one takes longer than `least_s`, and return its time. Raises TimeoutError."""
    asked, slowest_s = [link for link in links if not link.target.endswith(RAFT)], 0.0

    async def is_slow() -> bool:
        nonlocal slowest_s
        slowest_s = max(filter(None, await asyncio.gather(*map(probe, asked))), default=0.0)
        return slowest_s > least_s

    await wait_until(is_slow, deadline_s=REPLY_DEADLINE_S, what=f"a round trip of {least_s:.2f} s or more")
    return slowest_s


def find_minority(cut: Collection[Link], world: World) -> set[str]:
    """Return the replicas that have no path to a quorum without these links, not even through other replicas."""
    cluster = world.cluster
    # The members of etcd always reach each other, so they count as one node.
    reachable = {name: {name} for name in (*cluster.replicas, ETCD)}
    for link in cluster.links.values():
        target = ETCD if link.target.endswith(ETCD) else link.target.removesuffix(RAFT)
        if link not in cut and link.source in reachable and target in reachable:
            component = reachable[link.source] | reachable[target]
            reachable |= dict.fromkeys(component, component)
    if cluster.etcd:
        return cluster.replicas.keys() - reachable[ETCD]
    return {name for name in cluster.replicas if 2 * len(reachable[name]) <= len(cluster.replicas)}


@asynccontextmanager
async def degrade(links: Iterable[Link], inject: Callable[[Link], None]) -> AsyncIterator[None]:
    """Apply `inject` to each link, and heal all links after the block."""
    try:
        await apply_to_links(links, inject)
        yield
    finally:
        await heal()


@asynccontextmanager
async def cut_links(links: Collection[Link], inject: Callable[[Link], None], world: World) -> AsyncIterator[None]:
    """Like `degrade`, for faults that allow no round trip. Records the resulting minority for its checker."""
    async with degrade(links, inject):
        world.cluster.minority, since_ns = find_minority(links, world), world.recorder.now_ns()
        try:
            yield
        finally:
            world.recorder.note("minority", replicas=sorted(world.cluster.minority), since_ns=since_ns)
            world.cluster.minority = set()


async def _prove_cut(asked: list[Link], links: list[Link]) -> str:
    if await filter_responsive(asked):
        raise NoEffectError("servers still answer through links that are cut")
    return f"{len(asked)} of {len(links)} links responded before, and none does now"


@Nemesis(
    hits="links",
    parameters={"style": Choice(("black_hole", "refuse")), "from": FROM},
    generate={"network": (*TARGETS, "half")},
)
async def partition(spec: FaultSpec, world: World) -> Course:
    """Cut the targets off from all other processes, or only from the replicas.

    The target "all" also cuts the replicas off from each other.

    Yields:
        The targets, then the evidence.
    """
    hit = await pick_targets(spec, world)
    sides = [[name] for name in hit] if spec.target == "all" else [hit]
    from_replicas = spec.parameters["from"] == "replicas"
    cut = [link for side in sides for link in find_links(side, world, from_replicas=from_replicas)]
    links = [link for link in world.cluster.links.values() if link in cut]
    asked = await wait_responsive(links)
    yield ",".join(hit) if links else ""
    async with cut_links(links, Link.refuse if spec.parameters["style"] == "refuse" else Link.silence, world):
        yield await _prove_cut(asked, links)


@Nemesis(hits="links", parameters={"drop": Choice(("outbound", "inbound"))}, generate={"network": TARGETS})
async def one_way(spec: FaultSpec, world: World) -> Course:
    """Everything that the targets send, or everything that they should receive, is dropped."""
    hit = await pick_targets(spec, world)
    links, outbound = find_links(hit, world), spec.parameters["drop"] == "outbound"
    await measure_slowest(links, Link.ping, 0)
    asked = await wait_responsive(links)
    yield ",".join(hit)
    async with cut_links(
        links, lambda link: link.silence([UPSTREAM if (link.source in hit) == outbound else DOWNSTREAM]), world
    ):
        if any(await asyncio.gather(*(link.ping() for link in asked))):
            raise NoEffectError("pings still return through links that are cut")
        yield f"pings returned, and now return through none of {len(asked)} links"


@Nemesis(
    hits="links",
    parameters={"style": Choice(("black_hole", "refuse"))},
    generate={"network": ("leader", "follower")},
    durations_s=GRAY_DURATIONS_S,
)
async def blocked_port(spec: FaultSpec, world: World) -> Course:
    """Block the targets' gRPC ports. Their outgoing connections and consensus links still work."""
    hit = await pick_targets(spec, world)
    links = [link for link in world.cluster.links.values() if link.target in hit]
    asked = await wait_responsive(links)
    yield ",".join(hit) if links else ""
    async with degrade(links, Link.refuse if spec.parameters["style"] == "refuse" else Link.silence):
        yield await _prove_cut(asked, links)


def _find_bridge_problem(spec: FaultSpec, schedule: Schedule) -> str:
    if schedule.replicas < 3:
        return f"a bridge needs 3 or more replicas, not {schedule.replicas}"
    is_replica = spec.target in {"one", "leader", "follower"} or spec.target.startswith("replica-")
    return "" if is_replica else f"target {spec.target!r} is not a replica"


@Nemesis(
    hits="links",
    generate={"network": ("leader", "follower", "follower")},
    durations_s=GRAY_DURATIONS_S,
    single=True,
    find_problem=_find_bridge_problem,
)
async def bridge(spec: FaultSpec, world: World) -> Course:
    """The other replicas split into two halves that reach the target, but not each other."""
    (middle,) = await pick_targets(spec, world)
    others = [name for name in world.cluster.replicas if name != middle]
    world.random.shuffle(others)
    left, right = sorted(others[::2]), sorted(others[1::2])
    links = [link for link in find_links(left, world) if link in find_links(right, world)]
    asked = await wait_responsive(links)
    yield middle
    async with cut_links(links, Link.silence, world):
        yield f"between {','.join(left)} and {','.join(right)}, {await _prove_cut(asked, links)}"


@Nemesis(
    hits="links",
    parameters={
        "latency_ms": Number(TIMEOUTS_MS, minimum=1),
        "jitter_percent": Number((10, 50), maximum=100, default=0),
        "from": FROM,
    },
    generate={"network": TARGETS},
    durations_s=GRAY_DURATIONS_S,
)
async def slow(spec: FaultSpec, world: World) -> Course:
    """Each round trip takes `latency_ms` longer, give or take the jitter. Delayed data still arrives after the heal."""
    hit, latency_ms = await pick_targets(spec, world), int(spec.parameters["latency_ms"])
    jitter_ms = latency_ms * int(spec.parameters["jitter_percent"]) // 100
    links = find_links(hit, world, from_replicas=spec.parameters["from"] == "replicas")
    asked = await wait_responsive(links)
    yield ",".join(hit) if links else ""

    async def time_reply(link: Link) -> float:
        sent_s = time.monotonic()
        await link.is_responsive()
        return time.monotonic() - sent_s

    async with degrade(links, lambda link: link.delay(latency_ms, jitter_ms)):
        took_s = await measure_slowest(asked, time_reply, min(latency_ms / 1000, REPLY_S))
        yield f"a server's reply took {1000 * took_s:.0f} ms or more"


@Nemesis(
    hits="links",
    parameters={"rate_kb_s": Number((1, 4, 16), minimum=1, maximum=100)},
    generate={"network": TARGETS},
    durations_s=GRAY_DURATIONS_S,
)
async def bandwidth(spec: FaultSpec, world: World) -> Course:
    """Each connection carries at most `rate_kb_s` kilobytes a second in each direction."""
    hit, rate_kb_s = await pick_targets(spec, world), int(spec.parameters["rate_kb_s"])
    links, size = find_links(hit, world), min(500 * rate_kb_s, 16_000)
    await wait_responsive(links)
    yield ",".join(hit)
    async with degrade(links, lambda link: link.throttle(rate_kb_s)):
        took_s = await measure_slowest(links, lambda link: link.ping(size), size / rate_kb_s / 1000)
        yield f"sending {size} bytes took {1000 * took_s:.0f} ms"


@Nemesis(
    hits="links",
    parameters={"size_bytes": Number((8, 64), minimum=3, maximum=128)},
    generate={"network": TARGETS},
    durations_s=GRAY_DURATIONS_S,
)
async def slicer(spec: FaultSpec, world: World) -> Course:
    """Data arrives in pieces of at most `size_bytes`, so that readers see partial frames."""
    hit, size_bytes, pieces = await pick_targets(spec, world), int(spec.parameters["size_bytes"]), 64
    links = find_links(hit, world)
    await wait_responsive(links)
    yield ",".join(hit)
    async with degrade(links, lambda link: link.slice(size_bytes)):
        took_s = await measure_slowest(
            links, lambda link: link.ping(pieces * size_bytes), pieces * SLICE_PAUSE_MS / 1000
        )
        yield f"sending {pieces * size_bytes} bytes in pieces took {1000 * took_s:.0f} ms"


@Nemesis(hits="links", parameters={"pause_ms": Number((500,))}, generate={"network": ("leader", "host", "all")})
async def resets(spec: FaultSpec, world: World) -> Course:
    """Reset the targets' connections repeatedly."""
    hit = await pick_targets(spec, world)
    links = (
        find_links(hit, world)
        if spec.target != "all"
        else [each for each in world.cluster.links.values() if each.target != STORE]
    )
    asked = await wait_responsive(links)
    yield ",".join(hit) if spec.target != "all" else "every link"

    async def reset() -> None:
        await apply_to_links(links, Link.end_by_resets)
        while True:
            await apply_to_links(links, Link.end_connections)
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
