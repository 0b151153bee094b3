"""Waits after the heal until every process holds the newest table and every owned key runs, and records both."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from callboard.protos.generated import admin_pb2
from callboard.transport import StatusError
from harness.checkers.history import Note, Recorder
from harness.checkers.placement import find_laggards, group_samples
from harness.cluster.processes import ADMIN, ADMIN_TIMEOUT_MS, open_channel
from harness.faults.cluster import FaultCluster
from harness.faults.samples import ACTOR_TYPE, SAMPLED_IDS, digest_owners
from harness.faults.workload_host import KEYS, NAMESPACE

CONVERGENCE_S = 60.0
KEYS_S = 20.0
POLL_S = 1.0


async def record_convergence(cluster: FaultCluster, recorder: Recorder, initial_version: int, healed_ns: int) -> None:
    """Write the `newest` note once all processes agree with the leader, or when the bound has passed.

    Args:
        cluster: A cluster without faults.
        recorder: Has the samples of routers and watches.
        initial_version: The table version before the first fault.
        healed_ns: When the last fault began to heal.
    """
    within_s = min(CONVERGENCE_S, cluster.schedule.settle_s)
    newest: dict[str, Any] = {"version": None}
    with suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while True:
                await cluster.wait_members()
                if table := await _read_table(cluster):
                    hosts = sorted(name for host in cluster.hosts.values() for name in host.members())
                    newest = table | {"processes": [*hosts, *cluster.routers, *cluster.watches]}
                    now_ns = recorder.now_ns()
                    traced = (
                        Note(each["kind"], each["at_ns"], each)
                        for host in cluster.hosts.values()
                        for each in host.trace()
                    )
                    notes = (each for each in (*traced, *recorder.history().notes) if each.at_ns <= now_ns)
                    if not find_laggards(group_samples(notes), newest):
                        newest["at_ns"] = now_ns
                        break
                await asyncio.sleep(POLL_S)
    recorder.note("newest", initial_version=initial_version, healed_ns=healed_ns, within_ms=1000 * within_s, **newest)


async def record_wanted_keys(cluster: FaultCluster, recorder: Recorder) -> None:
    """Write the `keys_wanted` note once every owned key has been seen running, or after `KEYS_S`."""
    since_ns, running = recorder.now_ns(), set[str]()
    with suppress(TimeoutError):
        async with asyncio.timeout(KEYS_S):
            while len(running) < len(KEYS):
                await asyncio.sleep(POLL_S)
                traced = (each for host in cluster.hosts.values() for each in host.trace(since_ns))
                running = {each["key"] for each in traced if each["kind"] == "key" and each["leased_ns"] >= since_ns}
    recorder.note("keys_wanted", keys=KEYS, since_ns=since_ns)


async def _read_table(cluster: FaultCluster) -> dict[str, Any] | None:
    """Return the committed version and owners; None if the leader fails or the table changes during the read."""

    async def look_up(actor_id: str) -> admin_pb2.LookupReply:
        request = admin_pb2.LookupRequest(
            namespace=NAMESPACE, actor_type=ACTOR_TYPE, actor_id=actor_id, linearizable=True
        )
        reply = await channel.unary(ADMIN + "Lookup", request.SerializeToString(), timeout_ms=ADMIN_TIMEOUT_MS)
        return admin_pb2.LookupReply.FromString(reply)

    try:
        async with open_channel((await cluster.group.leader()).address) as channel:
            replies = await asyncio.gather(*map(look_up, SAMPLED_IDS))
    except StatusError:
        return None
    if len({each.version for each in replies}) > 1:
        return None
    owners = [each.host for each in replies]
    owned = {host: [number for number, owner in enumerate(owners) if owner == host] for host in owners}
    return {"version": replies[0].version, "owners": digest_owners(owners), "owned": owned}
