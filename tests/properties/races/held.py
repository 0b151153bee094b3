"""Stops the awaits of the code under test: a store, an engine and a wire hold each access until the test lets it go.

All three wrap the real thing, and share one `Gate`. An access passes the gate at once, unless its kind is `held`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any, TypeAlias, TypeVar

from attrs import define, evolve, field

from callboard.consensus.feeding import LeadershipFeed
from callboard.consensus.interface import Applied, Engine, Leadership, NotApplied, OutcomeUnknown, ReadFailed
from callboard.host import MemoryStore
from callboard.host.common.errors import StoreUnavailableError
from callboard.transport import ServerCall, Service, Status, StreamMethod, Wire
from callboard.util.futures import shielded

Result = TypeVar("Result")

Event: TypeAlias = tuple[str, object, Callable[[], object]]
"""The kind of an event that can happen now, to whom it happens, and the function that lets it happen."""


async def nothing() -> None:
    """The work of an access that only waits."""


@define(eq=False)
class Access:
    """An await that waits for the test. `refusal`: the error that says that `work` is never done; `unknown`: the error
    that leaves this open. An access without such an error cannot end that way."""

    kind: str
    work: Callable[[], Awaitable[Any]]
    refusal: Exception | None
    unknown: Exception | None
    context: Context = field(factory=copy_context)
    """The context variables of the task that waits."""
    ended: asyncio.Future[None] = field(factory=lambda: asyncio.get_running_loop().create_future())
    outcome: asyncio.Future[Any] | None = None
    """Of `work`, if that was begun before the access ended."""

    def __str__(self) -> str:
        return self.kind

    def carry_out(self) -> None:
        """Do the work now. Its answer waits."""
        if self.outcome is None:
            self.outcome = asyncio.ensure_future(self.work())
            self.outcome.add_done_callback(lambda done: done.cancelled() or done.exception())


class Gate:
    """Has all accesses that wait. `kinds`: of the accesses that can be held."""

    def __init__(self, *kinds: str) -> None:
        self.kinds = kinds
        self.held: set[str] = set()
        self.waiting: list[Access] = []
        self.failed: list[Access] = []
        """Accesses that the test has ended with an error."""
        self._given_up: list[Access] = []
        """Accesses that nobody waits for, and that can still be carried out."""

    async def access(
        self,
        kind: str,
        work: Callable[[], Awaitable[Result]],
        *,
        refusal: Exception | None = None,
        unknown: Exception | None = None,
    ) -> Result:
        """Return the result of `work`, when the test lets the access go."""
        if kind not in self.held:
            return await work()
        access = Access(kind, work, refusal, unknown)
        self.waiting.append(access)
        try:
            await access.ended
        except (asyncio.CancelledError, Exception) as error:
            if unknown is not None and error is not refusal and access.outcome is None:
                self._given_up.append(access)
            raise
        finally:
            with suppress(ValueError):
                self.waiting.remove(access)
        return await (work() if access.outcome is None else shielded(access.outcome))

    def answer(self, access: Access) -> None:
        """Let an access go on."""
        self.waiting.remove(access)
        if not access.ended.done():
            access.ended.set_result(None)

    def fail(self, access: Access, error: Exception) -> None:
        """End an access with an error."""
        self.waiting.remove(access)
        if not access.ended.done():
            self.failed.append(access)
            access.ended.set_exception(error)
            access.ended.exception()  # its task may be cancelled before it looks

    def lose_answer(self, access: Access) -> None:
        """Carry an access out, and end it with an unknown outcome."""
        assert access.unknown is not None
        access.carry_out()
        self.fail(access, access.unknown)

    def free(self, *kinds: str) -> None:
        """Let all accesses of these kinds go on, and hold no further ones. Without kinds: of all kinds."""
        self.held -= set(kinds or self.held)
        for access in [each for each in self.waiting if each.kind not in self.held]:
            self.answer(access)

    def _arrive_late(self, access: Access) -> None:
        self._given_up.remove(access)
        access.carry_out()

    def events(self) -> Iterator[Event]:
        """What the test can do to accesses now."""
        for kind in self.kinds:
            if kind in self.held:
                yield "no longer held", kind, partial(self.free, kind)
            else:
                yield "held", kind, partial(self.held.add, kind)
        for access in self.waiting:
            yield "answered", access, partial(self.answer, access)
            if access.outcome is None and access.work is not nothing:
                yield "carried out", access, access.carry_out
            if access.outcome is None and access.refusal is not None:
                yield "refused", access, partial(self.fail, access, access.refusal)
            if access.unknown is not None:
                yield "timed out", access, partial(self.fail, access, access.unknown)
                yield "answer lost", access, partial(self.lose_answer, access)
        for access in self._given_up:
            yield "carried out late", access, partial(self._arrive_late, access)


class HeldStore:
    """A state store whose accesses are of the kind "store". `stored` has the data, and never waits. `answers`:
    whether every access gets its answer in the end."""

    def __init__(self, gate: Gate) -> None:
        self.stored = MemoryStore()
        self.answers = False
        self._gate = gate

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self.stored, name)

        def access(*arguments: Any, **named: Any) -> Awaitable[Any]:
            work = partial(method, *arguments, **named)
            return self._gate.access(
                "store", work, unknown=None if self.answers else StoreUnavailableError("no answer")
            )

        return access


class HeldEngine:
    """An engine whose proposals are of the kind "proposal", and whose confirmed reads of the kind "read"."""

    def __init__(self, gate: Gate, engine: Engine) -> None:
        self._gate, self._engine = gate, engine
        self._feed = LeadershipFeed()
        engine.observe_leadership(self._feed.publish)
        self.observe_leadership = self._feed.observe

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    def leadership(self) -> Leadership:
        """See `Engine`."""
        return self._feed.current

    def lose_contact(self) -> None:
        """Know no leader, as during an outage of etcd."""
        self._feed.publish(Leadership(None, self._feed.current.term, is_local=False))

    def regain_contact(self) -> None:
        """Know the leader again, which may lead in the same term as before."""
        self._feed.publish(self._engine.leadership())

    async def propose(self, command: bytes, *, timeout_ms: int) -> Applied:
        """See `Engine`."""
        work = partial(self._engine.propose, command, timeout_ms=timeout_ms)
        return await self._gate.access("proposal", work, refusal=NotApplied("full"), unknown=OutcomeUnknown("silence"))

    async def confirm_read(self, *, timeout_ms: int) -> int:
        """See `Engine`."""
        work = partial(self._engine.confirm_read, timeout_ms=timeout_ms)
        return await self._gate.access("read", work, refusal=ReadFailed("no quorum"))


@define
class _HeldCall:
    """One side of a stream. A held write has sent its message, and waits for room; a held read has not seen its one."""

    _gate: Gate
    _node: str
    _call: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    async def read(self) -> bytes | None:
        message: bytes | None = await self._call.read()
        await self._gate.access(f"{self._node} reads", nothing)
        return message

    async def write(self, message: bytes) -> None:
        await self._call.write(message)
        await self._gate.access(f"{self._node} writes", nothing)


@define
class HeldWire:
    """The wire of a node, on whose streams accesses are of the kinds "NODE reads" and "NODE writes"."""

    _gate: Gate
    _node: str
    _wire: Wire

    def bind(self, host: str, port: int, services: Sequence[Service], *more: Any, **named: Any) -> Any:
        """See `Wire`."""

        def serve(method: StreamMethod, call: ServerCall) -> Awaitable[Status]:
            return method(_HeldCall(self._gate, self._node, call))

        held = [
            evolve(service, streams={name: partial(serve, method) for name, method in service.streams.items()})
            for service in services
        ]
        return self._wire.bind(host, port, held, *more, **named)

    def dial(self, address: str, **named: Any) -> Any:
        """See `Wire`."""
        channel: Any = self._wire.dial(address, **named)
        stream = channel.stream
        channel.stream = lambda method: _HeldCall(self._gate, self._node, stream(method))
        return channel
