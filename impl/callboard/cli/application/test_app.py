"""Test the counter on three in-process hosts in virtual time, without a server."""

from app import Counter

from callboard.testing import ActorTestCluster


async def test_a_count_survives_its_host() -> None:
    """The count is preserved when its host is killed."""
    async with ActorTestCluster(actors=[Counter], hosts=3) as cluster:
        alice = cluster.client.actor(Counter, "alice")
        assert await alice.add(2) == 2
        await cluster.kill(cluster.owner(Counter, "alice"))
        assert await alice.add() == 3  # waits for the killed host's lease to expire
