"""The errors of the rules for retried and read-only code name remedies that work where they are raised."""

from datetime import timedelta

import pytest

from callboard.host import Actor, ActorFailedError, BadCallError, NoSuchActorError, method, persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


class Room(Actor):
    visits = persistent(int)

    async def on_activate(self) -> None:
        if self.context.actor_id == "eager":
            self.visits += 1

    @method(idempotent=timedelta(hours=1))
    async def visit(self) -> None:
        self.visits += 1

    @method
    async def clear(self) -> None:
        self.visits = 0

    @method(read_only=True)
    async def look(self, key: str = "") -> None:
        other = self.context.actor(Room, "b", idempotency_key=key) if key else self.context.actor(Room, "b")
        await other.visit()


async def test_read_only_method_is_not_told_to_derive_a_key() -> None:
    with pytest.raises(RuntimeError, match="a key made from this method's arguments"):  # noqa: PT012
        async with ActorTestCluster([Room]) as cluster:
            await cluster.client.actor(Room, "a").look("key")
            with pytest.raises(ActorFailedError):
                await cluster.client.actor(Room, "a").look()


async def test_key_for_an_ordinary_method_and_a_hook_that_stores_get_remedies() -> None:
    async with ActorTestCluster([Room]) as cluster:
        with pytest.raises(BadCallError, match="Declare it so, or pass `idempotency_key=None`"):
            await cluster.client.actor(Room, "a", idempotency_key="key").clear()
        with pytest.raises(NoSuchActorError, match=r"only `if self\.context\.exists`"):
            await cluster.client.actor(Room, "eager").look()
