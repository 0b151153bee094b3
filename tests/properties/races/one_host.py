"""Base for the race machines of one host's runtime."""

import asyncio
from collections.abc import Iterator
from typing import Any, ClassVar, cast

from callboard.host import Actor, CallError, StateStore
from callboard.host.common.errors import BusyError
from callboard.host.common.limits import REPLY_MS, RuntimeLimits, compute_reply_margin_ms
from callboard.host.common.tickets import WAIT_SHARE
from callboard.host.execution.turn import Turn
from callboard.testing.virtual_time import advance
from tests.support.races.held import Event, HeldStore
from tests.support.races.machine import Machine
from tests.support.single_host import SETTINGS, SingleHost
from tests.support.transactions import check_transactions


class OneHost(Machine):
    """A host with a held store. Each call has a unique number."""

    actor: ClassVar[type[Actor]]
    limits: ClassVar = RuntimeLimits()
    lingering = ("_check_ended",)
    current: ClassVar[Any]
    """The running machine, to which the actors report."""

    async def begin(self) -> None:
        OneHost.current = self
        self.store = HeldStore(self.gate, self._check_access)
        self.host = SingleHost(self.actor, store=cast("StateStore", self.store), limits=self.limits)
        self.host.give()
        self.calls: dict[int, asyncio.Task[None]] = {}
        self.turns: dict[int, Turn | None] = {}
        """The turn of each call whose method has started."""
        self.not_run: set[int] = set()
        """Calls that failed with a definite error, so their methods must not have run."""
        self.expires_ms: dict[tuple[str, int], float] = {}
        """The earliest time at which a call may be shed, by method and timeout."""

    def _check_access(self, name: str, arguments: dict[str, Any]) -> None:
        """Require a valid lease and grant whenever a fenced access begins, however long it waited for its turn."""
        fence = arguments["commit"].fence if name == "commit" else arguments.get("fence")
        # A host that loses an actor marks its delivery as ended afterwards. The reminder's token guards that write.
        ends_delivery = name == "save_reminder" and arguments.get("replaces") == arguments["reminder"].token
        if fence and not (ends_delivery and not arguments["reminder"].unfinished):
            held = self.host._membership.runner.protocol._held_grants
            grants = [*held.live.get(self.actor.__name__, {}).values(), *held.retained]
            self.require(
                any(each.fence == fence for each in grants), f"{name} begins without a grant for token {fence}"
            )
            now_ms, expiry_ms = self.loop.now_ms(), self.host.leased_ms + SETTINGS.lease_ms
            self.require(now_ms < expiry_ms, f"{name} begins without a lease at {now_ms} ms (expiry: {expiry_ms} ms)")

    def open_calls(self) -> list[int]:
        return [number for number, call in self.calls.items() if not call.done()]

    def events(self) -> Iterator[Event]:
        for number in self.open_calls():
            yield "cancelled", number, self.calls[number].cancel

    def call(self, name: str, timeout_ms: int = 100_000, actor_id: str = "a") -> None:
        number = 10 * (len(self.calls) + 1)
        self.calls[number] = self.start(self._call(name, number, timeout_ms, actor_id))

    async def _call(self, name: str, number: int, timeout_ms: int, actor_id: str) -> None:
        deadline_ms = self.loop.now_ms() + timeout_ms
        self.expires_ms.setdefault(
            (name, timeout_ms), self.loop.now_ms() + WAIT_SHARE * (timeout_ms - compute_reply_margin_ms(timeout_ms))
        )
        try:
            await self.make(getattr(self.host.actor(self.actor, actor_id, timeout_ms=timeout_ms), name), number)
        except CallError as error:
            if error.definite:
                self.not_run.add(number)
            was_shed = isinstance(error, BusyError) and self.loop.now_ms() + 1 >= self.expires_ms[name, timeout_ms]
            if self.loop.now_ms() < deadline_ms - REPLY_MS and not was_shed and not self.has_cause(number, error):
                raise AssertionError(f"{name} {number} failed without a fault") from error

    async def make(self, called: Any, number: int) -> None:
        await called(number)

    def has_cause(self, number: int, error: CallError) -> bool:
        """Return whether an injected fault explains why a call failed before its deadline."""
        return False

    async def check(self) -> None:
        assert self.not_run.isdisjoint(self.turns), (
            f"calls {self.not_run.intersection(self.turns)} ran despite a definite error"
        )
        check_transactions(self.host._runtime)

    async def end(self) -> None:
        await advance(600)
        assert not self.open_calls(), f"calls {self.open_calls()} never completed"
        await self.check()
        waiting = self.host._runtime.stats.types[self.actor.__name__].waiting
        assert waiting == 0, f"{waiting} completed calls still count as waiting"
        await self.check_released()
        await self.check_reuse()
        await self.stop()

    async def stop(self) -> None:
        await self.host.kill()
