"""Runs a whole cluster in a test's own event loop, on virtual time, for the tests of applications.

    from callboard.host import Actor, method, persistent
    from callboard.testing import ActorTestCluster

    class Cart(Actor):
        pieces = persistent(int)

        @method
        async def add(self, pieces: int) -> int:
            self.pieces += pieces
            return self.pieces

    async def test_a_cart_survives_its_host() -> None:
        async with ActorTestCluster(actors=[Cart], hosts=3) as cluster:
            cart = cluster.client.actor(Cart, "alice")
            assert await cart.add(2) == 2
            await cluster.kill(cluster.owner(Cart, "alice"))
            assert await cart.add(1) == 3  # waits until another host serves the cart

Replicas, hosts and the client are those of production. Only the network between them, the log and the clocks are
simulated, so that an hour passes in a moment, and a test takes the same course each time.

While a cluster is open, the event loop keeps virtual time for everything that runs on it, `asyncio.sleep` included: the
clock stands still while anything has something to do, and then goes to the next timer. This works under `asyncio.run`
and pytest-asyncio. On other event loops than asyncio's own (uvloop), run the test by `callboard.testing.run(main())`.

Actors may use threads and real sockets, for example a store in PostgreSQL. While a function runs under
`asyncio.to_thread` or `run_in_executor`, or a socket waits for an answer (for a second at most), the clock runs no
faster than outside, so that calls do not time out. The clock does not wait for asyncio's subprocesses, nor for threads
that a library starts itself, as aiosqlite does.
"""

from callboard.core.state.slot_records import HandoffSettings
from callboard.testing.borrowed_loop import run
from callboard.testing.cluster import ActorTestCluster
from callboard.testing.virtual_time import settle

__all__ = ["ActorTestCluster", "HandoffSettings", "run", "settle"]
