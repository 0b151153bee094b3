"""A host's simulated link to its state store, for `ActorTestCluster` and the simulator.

Once sent, an access is applied even if the host dies or times out, as in a real database.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from random import Random
from typing import Any, cast

from attrs import define, field

from callboard.host.common.errors import StoreError, StoreUnavailableError
from callboard.host.stores.base import StateStore
from callboard.host.stores.batching import RolledBackError
from callboard.host.stores.ping import ping_store
from callboard.testing.virtual_time import call_outside, current_process

LATENCY_MS = (0.1, 1.5)
TIMEOUT_MS = 1_000
"""Default store timeout."""


@define
class StoreFaults:
    """The active faults between a host and the store, and a count of their effects."""

    timeout_ms: int = TIMEOUT_MS
    latency_ms: int = 0
    """Added in each direction. Unlike the random `slow_ms`, it does not extend the timeout."""
    slow_ms: int = 0
    late_ms: int = 0
    """Added to each response."""
    away: bool = False
    """Drop all accesses."""
    rejects: bool = False
    """Fail all accesses, as if the disk were full."""
    loses_replies_percent: int = 0
    effects: int = 0

    @property
    def are_active(self) -> bool:
        """Whether any fault is set."""
        return any((self.latency_ms, self.slow_ms, self.late_ms, self.away, self.rejects, self.loses_replies_percent))

    def update(self, values: Mapping[str, int]) -> None:
        """Set the attributes that `values` names."""
        for name, value in values.items():
            setattr(self, name, value)


@define(eq=False)
class StoreLink:
    """Carries accesses to the store and their responses back, subject to `faults`."""

    random: Random
    faults: StoreFaults
    reachable: Callable[[], bool]
    """Whether the network lets the host reach the store."""
    draw_delay_s: Callable[[asyncio.Future[Any]], float | None] = lambda _reply: None
    """Can replace the delay of one message, given the future of its response."""
    _loop: asyncio.AbstractEventLoop = field(init=False, factory=asyncio.get_running_loop)

    async def send(self, apply: Callable[[], object]) -> Any:
        """Call `apply` when the access arrives.

        Returns:
            Its result, or the result of the future that it returns.

        Raises:
            StoreUnavailableError: No response came in time.
            RolledBackError: The store rejected the access without calling `apply`.
        """
        reply: asyncio.Future[Any] = self._loop.create_future()
        call_outside(self._loop.call_later, self._delay_s(reply), self._arrive, apply, reply)
        try:
            async with asyncio.timeout(self.faults.timeout_ms / 1000 + self.faults.slow_ms / 500):
                return await reply
        except TimeoutError:
            raise StoreUnavailableError("the store does not answer") from None

    async def send_alone(self, apply: Callable[[], object]) -> Any:
        """Like `send`, for an access that no `Batcher` handles: a rejection raises StoreUnavailableError too."""
        try:
            return await self.send(apply)
        except RolledBackError as error:
            raise cast("StoreUnavailableError", error.outcome) from None

    def _delay_s(self, reply: asyncio.Future[Any]) -> float:
        if (drawn_s := self.draw_delay_s(reply)) is not None:
            return drawn_s
        if self.faults.slow_ms or self.faults.latency_ms or self.faults.late_ms:
            self.faults.effects += 1
        latency_ms = self.random.uniform(*LATENCY_MS) + self.faults.latency_ms
        return (latency_ms + self.random.random() * self.faults.slow_ms) / 1000

    def _arrive(self, apply: Callable[[], object], reply: asyncio.Future[Any]) -> None:
        faults = self.faults
        if faults.away or not self.reachable():
            faults.effects += 1
        elif faults.rejects:
            faults.effects += 1
            self._respond(reply, RolledBackError(StoreUnavailableError("the disk of the store is full")))
        elif isinstance(outcome := apply(), asyncio.Future):
            outcome.add_done_callback(
                lambda done: None if done.cancelled() else self._respond(reply, done.exception() or done.result())
            )
        else:
            self._respond(reply, outcome)

    def _respond(self, reply: asyncio.Future[Any], outcome: object) -> None:
        faults = self.faults
        if faults.loses_replies_percent and self.random.randrange(100) < faults.loses_replies_percent:
            faults.effects += 1
        else:
            self._loop.call_later(self._delay_s(reply) + faults.late_ms / 1000, _deliver, reply, outcome)


def _deliver(reply: asyncio.Future[Any], outcome: object) -> None:
    if reply.done():
        return
    if isinstance(outcome, Exception):
        reply.set_exception(outcome)
    else:
        reply.set_result(outcome)


class StoreHandle:
    """One host's handle on a store that all hosts share. Without faults, its accesses take no virtual time."""

    def __init__(self, store: StateStore, link: StoreLink) -> None:
        self._store = store
        self._link = link

    async def close(self) -> None:
        """Leave the shared store open."""

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = partial(ping_store, self._store) if name == "ping" else getattr(self._store, name)

        def access(*arguments: Any, **named: Any) -> Awaitable[Any]:
            if (process := current_process()) is not None and (process.frozen or not process.alive):
                # At the end of a test, Python runs the `finally` blocks of killed and frozen hosts.
                raise StoreError(f"{process.name} is not running")

            async def run() -> Any:  # the host would take a custom store's own coroutine for a child task of the turn
                return await method(*arguments, **named)

            def start() -> asyncio.Task[Any]:
                task: asyncio.Task[Any] = call_outside(asyncio.ensure_future, run())
                # Retrieve the exception, in case the caller is killed. Its own callbacks would then never run.
                call_outside(task.add_done_callback, lambda done: done.cancelled() or done.exception())
                return task

            return self._link.send_alone(start) if self._link.faults.are_active else start()

        return access
