"""Restores a backup into a test cluster."""

from callboard.testing import ActorTestCluster

REPLICA = "replica-1"


async def restore(cluster: ActorTestCluster, backup: bytes) -> None:
    """Restore a backup and restart the router's watch. With a single address, a watch never switches clusters."""
    restorer, watch = cluster.replicas[REPLICA].admin.restorer, cluster._router._watch

    async def restart_watch() -> None:
        await watch.stop()
        watch.start()

    await cluster.run(cluster.processes[REPLICA].start(restorer.restore(backup, 0, take_store=True)))
    await cluster.run(restart_watch())
