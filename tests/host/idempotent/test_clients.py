"""Each kind of client repeats a call and sends a caller's key, over real connections."""

import asyncio
from contextlib import AsyncExitStack

import msgspec
import pytest

from callboard.host import CallSettings, KeyReusedError, Router, SyncRouter
from tests.host.idempotent.accounts import RUNS, Account, Store
from tests.support.replicas import make_host, run_replica

CALLS = CallSettings(timeout_ms=120_000)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Host.client", "Router", "SyncRouter", "Client.call"])
async def test_call_takes_effect_once(kind: str) -> None:
    RUNS.clear()
    store = Store(delay_s=0)
    async with (
        run_replica() as replica,
        make_host(replica, "h", Account, store=store) as host,
        AsyncExitStack() as stack,
    ):
        cluster = f"127.0.0.1:{replica.grpc_port}"
        router = await stack.enter_async_context(Router(cluster=cluster, calls=CALLS))
        sync_router = SyncRouter(cluster=cluster, calls=CALLS)
        stack.push_async_callback(asyncio.to_thread, sync_router.close)

        async def add(key: str | None, cents: int) -> int:
            if kind == "Client.call":
                arguments = msgspec.msgpack.encode({"cents": cents})
                result = await router.client.call("Account", "a", "add", arguments, idempotency_key=key)
                return msgspec.msgpack.decode(result, type=int)
            if kind == "SyncRouter":
                call = sync_router.actor(Account, "a", idempotency_key=key).add(cents)
                return await asyncio.to_thread(sync_router.run, call)
            client = router.client if kind == "Router" else host.client
            return await client.actor(Account, "a", idempotency_key=key).add(cents)

        store.fates = ["lose reply"]
        assert await add("k", 5) == 5
        store.fates = ["lose reply"]
        assert await add("other" if kind == "Client.call" else None, 1) == 6  # without the class, it generates no key
        assert await add("k", 5) == 5
        with pytest.raises(KeyReusedError):
            await add("k", 7)
        assert (await host.client.actor(Account, "a").get(), RUNS["a"]) == (6, 2)
