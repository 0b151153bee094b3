"""Adds agents to a replica's state without running them, for tests of what operators see."""

from callboard.core.state.commands import CommitHostBatch, Removal
from callboard.core.state.shards import SHARD_TYPE
from callboard.core.state.slot_records import Cause, HostRecord
from callboard.server.replica import Replica
from tests.support.replicas import callboard

NAMESPACE = "kv"


async def create_shards(replica: Replica, shards: int) -> None:
    """Create the namespace, with timeouts so long that no agent is removed for its silence."""
    timeouts = "--lease=10m", "--failure-timeout=20m"
    result = await callboard(replica, "namespace", "create", NAMESPACE, f"--shards={shards}", *timeouts)
    assert result.stdout == f"namespace {NAMESPACE} has {shards} shards\n", result.output


async def change_agents(
    replica: Replica,
    *joining: str,
    leaving: tuple[str, ...] = (),
    cause: Cause = Cause.SILENT,
    ago_s: int = 0,
    address: str = "127.0.0.1:1",
) -> None:
    """Add and remove members in one batch, as the leader would have done `ago_s` seconds ago."""
    epoch, namespace = await replica.wait_for_leader_epoch(), replica.state.host_namespaces[NAMESPACE]
    upserts = tuple(HostRecord(name, address, (SHARD_TYPE,), process="p", shards=namespace.shards) for name in joining)
    removals = tuple(Removal(name, namespace.members[name].incarnation, cause) for name in leaving)
    at_s = replica.system.clock.wall_ms() // 1000 - ago_s
    result = await epoch.proposer.propose(CommitHostBatch(epoch.number, NAMESPACE, upserts, removals, at_s=at_s))
    assert result.succeeded, result
