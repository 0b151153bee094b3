"""Small applications for tests/host/test_agents.py. The argument names the one to run."""

import asyncio
import logging
import os
import sys
from contextlib import suppress
from typing import Any

import asyncpg
import grpc.aio
from sentry_sdk.integrations.asyncio import enable_asyncio_integration

from callboard.host import (
    Actor,
    CallSettings,
    Host,
    HostSettings,
    HostStoppedError,
    MemoryStore,
    PostgresStore,
    Router,
    method,
    persistent,
)

CALLS = CallSettings(timeout_ms=120_000)
STORE = MemoryStore()
reminded = asyncio.Event()


class Cart(Actor):
    items = persistent(int)

    @method
    async def add(self) -> int:
        self.items += 1
        return self.items

    @method
    async def remind(self) -> None:
        await self.context.remind("expire", due_ms=0)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        reminded.set()
        raise KeyError("a bug in the reminder")


def make_host(name: str) -> Host:
    settings = HostSettings(linger_ms=0, leave_timeout_ms=120_000, calls=CALLS)
    return Host(actors=[Cart], name=name, listen="127.0.0.1:0", store=STORE, settings=settings)


async def deploy() -> None:
    """Call an actor remotely, before and after its host is replaced."""
    async with Router(calls=CALLS) as router:
        for count, name in enumerate(("old", "new"), 1):
            async with make_host(name):
                assert await router.client.actor(Cart, "alice").add() == count
    channel: Any = grpc.aio.insecure_channel("127.0.0.1:1")
    assert channel._unary_unary_interceptors, "the application's own channel is not instrumented"
    await channel.close()


async def deploy_and_fail_with_wrapped_tasks() -> None:
    enable_asyncio_integration()
    await deploy()
    await fail_in_reminder()


async def fail_in_reminder() -> None:
    async with make_host("host") as host:
        await host.client.actor(Cart, "alice").remind()
        await reminded.wait()


def raise_bug(*_: object, **__: object) -> None:
    raise RuntimeError("an internal error")


async def fail_in_host_driver() -> None:
    """Print the secret with which a host identifies itself, and break the host."""

    def fail_once(*_: object) -> None:
        del host._runtime.early.wake
        raise_bug()

    with suppress(HostStoppedError):
        async with make_host("host") as host:
            print(f"secret={host._membership.protocol.record.process}")
            host._runtime.early.wake = fail_once  # type: ignore[method-assign]  # at the next renewal of the lease
            await host.serve_until_signal()


async def fail_to_log_in() -> None:
    try:
        await PostgresStore(os.environ["DATABASE_URL"]).open()
    except Exception:
        logging.getLogger("app").exception("no store")


async def fail_in_database_driver() -> None:
    asyncpg.connect_utils._connect_addr = raise_bug
    await fail_to_log_in()


if __name__ == "__main__":
    asyncio.run(globals()[sys.argv[1]]())
