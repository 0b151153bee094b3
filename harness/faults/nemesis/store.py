"""Faults between a host and PostgreSQL."""

import asyncio
import time

from harness.cluster.postgres import PostgresServer
from harness.faults.links import BOTH_WAYS, DOWNSTREAM, STORE, UPSTREAM, Link, apply_to_links
from harness.faults.nemesis.network import degrade, filter_responsive, find_links, wait_responsive
from harness.faults.nemesis.registry import Choice, Course, Nemesis, NoEffectError, Number
from harness.faults.schedules import FaultSpec, Schedule
from harness.faults.world import World, join_names

LATE_MS = 1500
"""Late writes arrive this long after the host's failure timeout."""
RECOVERY_S = 15.0
"""Hosts must write again within this time after a promotion or a restart."""


def _find_problem(spec: FaultSpec, schedule: Schedule) -> str:
    if schedule.store != "postgres":
        return "this fault needs the store postgres"
    names_hosts = spec.target in {"one", "all"} or set(spec.target.split(",")) <= set(schedule.host_names)
    return "" if names_hosts else f"target {spec.target!r} must be one of: {', '.join(schedule.host_names)}, one, all"


@Nemesis(
    hits="links",
    parameters={"mode": Choice(("black_hole", "lost_replies", "late_writes"))},
    generate={"network": ("one", "one", "all")},
    durations_s=(2.5, 8.0),
    find_problem=_find_problem,
)
async def store_outage(spec: FaultSpec, world: World) -> Course:
    """Hosts lose PostgreSQL, or only its replies, or their writes arrive after they have lost their actors."""
    async with world.reserve(spec.target, world.cluster.hosts) as hosts:
        names, mode = [host.name for host in hosts], spec.parameters["mode"]
        links = await wait_responsive([world.cluster.links[name, STORE] for name in names])
        yield join_names(hosts)

        def inject(link: Link) -> None:
            if mode == "late_writes":
                link.delay(world.cluster.schedule.times.failure_timeout_ms + LATE_MS, stream=UPSTREAM)
            else:
                link.silence([DOWNSTREAM] if mode == "lost_replies" else BOTH_WAYS)

        async with degrade(links, inject):
            if mode == "late_writes":
                await apply_to_links(find_links(names, world, from_replicas=True), Link.silence)
            if await filter_responsive(links):
                raise NoEffectError("PostgreSQL still answers")
            yield "PostgreSQL answered through these hosts' links, and no longer does"


def _find_switchover_problem(spec: FaultSpec, schedule: Schedule) -> str:
    if sum(each.kind in {"switchover", "store_outage", "store_restart"} for each in schedule.faults) > 1:
        return "this fault must be the only one that hits the store: there is one standby, without a proxy"
    if "tickets" in schedule.workloads:
        return "the workload tickets reads the store during the run, and would keep reading the former primary"
    return _find_problem(spec, schedule)


@Nemesis(hits="links", find_problem=_find_switchover_problem)
async def switchover(spec: FaultSpec, world: World) -> Course:
    """Promote the PostgreSQL standby, leaving the old primary read-only. Hosts must follow within 15 s."""
    async with world.reserve(spec.target, world.cluster.hosts) as hosts:
        yield join_names(hosts)
        standby = world.cluster.standby
        assert standby is not None
        await asyncio.to_thread(standby.switch_over)
        world.cluster.postgres = standby
        took_s = await _wait_for_saves(standby, {host.name for host in hosts})
        yield f"each host saved to the new primary within {took_s:.1f} s"


@Nemesis(hits="links", parameters={"times": Number((1, 2), minimum=1, default=1)}, find_problem=_find_problem)
async def store_restart(spec: FaultSpec, world: World) -> Course:
    """Crash and restart PostgreSQL, a second apart if several times. Hosts must then write within 15 s."""
    async with world.reserve(spec.target, world.cluster.hosts) as hosts:
        yield join_names(hosts)
        server = world.cluster.postgres
        assert server is not None
        for number in range(int(spec.parameters["times"])):
            await asyncio.sleep(1 if number else 0)
            stopped_s = time.time()
            await asyncio.to_thread(server.stop)
            await asyncio.to_thread(server.start)
            started_s = await asyncio.to_thread(server.run_sql, "SELECT extract(epoch FROM pg_postmaster_start_time())")
            if float(started_s) < stopped_s:
                raise NoEffectError("PostgreSQL has the same start time as before")
        took_s = await _wait_for_saves(server, {host.name for host in hosts})
        yield f"PostgreSQL has a new start time, and each host saved within {took_s:.1f} s"


async def _wait_for_saves(server: PostgresServer, hosts: set[str]) -> float:
    """Return the seconds until each host has saved to the server."""
    began_s = time.time()
    query = f"SELECT DISTINCT entry->>5 FROM access WHERE (entry->>0)::bigint > {began_s * 1000}"  # noqa: S608
    while hosts := hosts - set((await asyncio.to_thread(server.run_sql, query)).split()):
        if time.time() > began_s + RECOVERY_S:
            raise NoEffectError(f"{', '.join(sorted(hosts))} saved nothing within {RECOVERY_S:g} s")
        await asyncio.sleep(0.25)
    return time.time() - began_s
