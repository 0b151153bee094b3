"""Waits after the heal until every process holds the newest table and every owned key runs, and records both."""

import asyncio
from contextlib import suppress
from typing import Any

from attrs import define

from callboard.protos.generated import admin_pb2
from callboard.transport import StatusError
from harness.checkers.history import Note, Recorder
from harness.checkers.placement import find_convergence, find_laggards, group_samples
from harness.cluster.processes import ADMIN, ADMIN_TIMEOUT_MS, open_channel
from harness.faults.cluster import FaultCluster
from harness.faults.samples import ACTOR_TYPE, SAMPLED_IDS, digest_owners
from harness.faults.workload_host import KEYS, NAMESPACE

CONVERGENCE_S = 60.0
KEYS_S = 20.0
POLL_S = 1.0
HOLD_MS = 2000
"""How long the final agreement must have lasted."""


@define
class ConvergenceProbe:
    """Writes the `newest` notes that `check_convergence` judges, on a cluster without faults.

    Attributes:
        recorder: Has the samples of routers and watches.
        initial_version: The table version before the first fault.
    """

    cluster: FaultCluster
    recorder: Recorder
    initial_version: int
    _timed_out: bool = False

    async def record_changes(self, healed_ns: int) -> None:
        """Wait for agreement after the heal, after a weight change, and after adding a host.

        A process that reconnects gets the whole table, so the first agreement does not show that updates reach it.
        Each change is judged separately, because the next table could repair a process that missed one.
        """
        await self._record("the heal", healed_ns)
        if self.cluster.runs_actors and not self._timed_out:  # sidecars have no weights
            await self.cluster.reweight_host()
            await self._record("a weight change", self.recorder.now_ns())
        self.cluster.add_host()
        await self._record("adding a host", self.recorder.now_ns())

    async def record_end(self) -> None:
        """Wait until the final samples have agreed for `HOLD_MS`."""
        await self._record("the end of the run", self.recorder.now_ns(), HOLD_MS)

    async def _record(self, after: str, since_ns: int, hold_ms: int = 0) -> None:
        """Write a note once all processes agree with the leader, or when the bound has passed."""
        if self._timed_out:  # the verdict is already decided
            return
        cluster, within_s = self.cluster, min(CONVERGENCE_S, self.cluster.schedule.settle_s)
        newest: dict[str, Any] = {"version": None}
        try:
            async with asyncio.timeout(within_s):
                while True:
                    await cluster.wait_members()
                    if table := await _read_table(cluster):
                        hosts = sorted(name for host in cluster.hosts.values() for name in host.members())
                        newest = table | {"processes": [*hosts, *cluster.routers, *cluster.watches]}
                        if self._has_agreement(newest, now_ns := self.recorder.now_ns(), hold_ms):
                            newest["at_ns"] = now_ns
                            break
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            self._timed_out = True
        bounds = {"since_ns": since_ns, "within_ms": 1000 * within_s, "hold_ms": hold_ms}
        self.recorder.note("newest", after=after, initial_version=self.initial_version, **bounds, **newest)

    def _has_agreement(self, newest: dict[str, Any], now_ns: int, hold_ms: int) -> bool:
        lines = (each for host in self.cluster.hosts.values() for each in host.trace())
        notes = (*(Note(each["kind"], each["at_ns"], each) for each in lines), *self.recorder.history().notes)
        samples = group_samples(each for each in notes if each.at_ns <= now_ns)
        return not find_laggards(samples, newest) and now_ns - find_convergence(samples, newest) >= hold_ms * 1_000_000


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
