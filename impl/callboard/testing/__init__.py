"""Test actors against a complete in-process cluster on virtual time.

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

Replicas, hosts and the client run production code. Only the network, the consensus log and the clocks are simulated,
so tests are deterministic and an hour passes almost instantly.

While a cluster is open, everything on the event loop uses virtual time, including `asyncio.sleep`: when all tasks
are waiting, the clock jumps to the next timer. This works under `asyncio.run` and pytest-asyncio. With another event
loop, such as uvloop, use `callboard.testing.run(main())`.

Actors may use threads and real sockets, for example a store in PostgreSQL. While a function runs under
`asyncio.to_thread` or `run_in_executor`, or a socket awaits a response (for up to five seconds), the clock
runs no faster than real time, so calls do not time out. It does not wait for asyncio subprocesses, or for threads
that a library such as aiosqlite starts itself.
"""

from callboard.core.state.slot_records import HandoffSettings
from callboard.testing.borrowed_loop import run
from callboard.testing.cluster import ActorTestCluster
from callboard.testing.fault_mix import Fault
from callboard.testing.virtual_time import settle
from callboard.testing.workload import Workload, check_workload

__all__ = ["ActorTestCluster", "Fault", "HandoffSettings", "Workload", "check_workload", "run", "settle"]
