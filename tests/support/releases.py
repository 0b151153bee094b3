"""Builds small actor classes, and runs them across a move or as successive releases on one store."""

from callboard.host import Actor, MemoryStore, method, persistent
from callboard.testing import ActorTestCluster


def declare(kind, write=None, read=repr, name="Box", body=None, **options):
    """Return an actor class. `write` changes its state or returns a new one, and `read` describes it."""

    async def change(self) -> None:
        if (new := write(self.state)) is not None:
            self.state = new

    async def show(self) -> str:
        return str(read(self.state))

    members = {"state": persistent(kind, **options), "change": method(change), "show": method(show)}
    return type(name, (Actor,), members | (body or {}))


async def read_after_move(kind, write, read=repr):
    """Change a state, move its actor, and return what `read` says then."""
    box = declare(kind, write, read)
    async with ActorTestCluster([box], hosts=2) as cluster:
        actor = cluster.client.actor(box, "a")
        await actor.change()
        await cluster.move(box, "a")
        return await actor.show()


async def deploy(store, *classes, call="show"):
    """Run a release, and return the result of one call to its first class."""
    async with ActorTestCluster(classes, store=store) as cluster:
        return await getattr(cluster.client.actor(classes[0], "a"), call)()


async def fill(*classes):
    """Return a store in which the first class has changed its state once."""
    await deploy(store := MemoryStore(), *classes, call="change")
    return store
