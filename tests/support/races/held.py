"""Store, engine and transport wrappers that suspend operations until the test releases them.

All three wrap real implementations and share one `Gate`. An operation passes immediately unless its kind is `held`.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from attrs import define, evolve, field

from callboard.consensus.common import LeadershipFeed
from callboard.consensus.interface import ApplyResult, Engine, Leadership, NotApplied, OutcomeUnknown, ReadFailed
from callboard.host import MemoryStore
from callboard.host.common.errors import StoreUnavailableError
from callboard.transport import ServerCall, Service, Status, StreamMethod, Transport
from callboard.util.futures import await_shielded

type Event = tuple[str, object, Callable[[], object]]
"""An enabled event: its kind, its target, and the function that triggers it."""


async def do_nothing() -> None:
    """Do nothing, for an operation that only waits."""


@define(eq=False)
class SuspendedOperation:
    """A suspended operation.

    It can fail with `rejection`, which means that `work` never runs, or with `unknown`, which means that it may. None
    disables that outcome.
    """

    kind: str
    work: Callable[[], Awaitable[Any]]
    rejection: Exception | None
    unknown: Exception | None
    context: Context = field(factory=copy_context)
    """The context variables of the task that waits."""
    ended: asyncio.Future[None] = field(factory=lambda: asyncio.get_running_loop().create_future())
    outcome: asyncio.Future[Any] | None = None
    """The result of `work`, if it started before the operation ended."""

    def __str__(self) -> str:
        return self.kind

    def apply_effect(self) -> None:
        """Run the operation, but keep holding its response."""
        if self.outcome is None:
            self.outcome = asyncio.ensure_future(self.work())
            self.outcome.add_done_callback(lambda done: done.cancelled() or done.exception())


class Gate:
    """Holds suspended operations. `kinds` lists the kinds that a script may hold."""

    def __init__(self, *kinds: str) -> None:
        self.kinds = kinds
        self.held: set[str] = set()
        self.waiting: list[SuspendedOperation] = []
        self.failed: list[SuspendedOperation] = []
        """Operations that the test has ended with an error."""
        self._abandoned: list[SuspendedOperation] = []
        """Abandoned operations, which can still take effect."""

    async def run[Result](
        self,
        kind: str,
        work: Callable[[], Awaitable[Result]],
        *,
        rejection: Exception | None = None,
        unknown: Exception | None = None,
    ) -> Result:
        """Return the result of `work` once the test releases the operation."""
        if kind not in self.held:
            return await work()
        operation = SuspendedOperation(kind, work, rejection, unknown)
        self.waiting.append(operation)
        try:
            await operation.ended
        except (asyncio.CancelledError, Exception) as error:
            if unknown is not None and error is not rejection and operation.outcome is None:
                self._abandoned.append(operation)
            raise
        finally:
            with suppress(ValueError):
                self.waiting.remove(operation)
        return await (work() if operation.outcome is None else await_shielded(operation.outcome))

    def reply(self, operation: SuspendedOperation) -> None:
        """Release an operation."""
        self.waiting.remove(operation)
        if not operation.ended.done():
            operation.ended.set_result(None)

    def fail(self, operation: SuspendedOperation, error: Exception) -> None:
        """End an operation with an error."""
        self.waiting.remove(operation)
        if not operation.ended.done():
            self.failed.append(operation)
            operation.ended.set_exception(error)
            operation.ended.exception()  # its task may be cancelled before it retrieves the error

    def lose_reply(self, operation: SuspendedOperation) -> None:
        """Apply an operation, and fail it with an unknown outcome."""
        assert operation.unknown is not None
        operation.apply_effect()
        self.fail(operation, operation.unknown)

    def release(self, *kinds: str) -> None:
        """Release and stop holding the given kinds of operation, or by default all kinds."""
        self.held -= set(kinds or self.held)
        for operation in [each for each in self.waiting if each.kind not in self.held]:
            self.reply(operation)

    def _apply_late(self, operation: SuspendedOperation) -> None:
        self._abandoned.remove(operation)
        operation.apply_effect()

    def events(self) -> Iterator[Event]:
        """Yield the gate's enabled events."""
        for kind in self.kinds:
            if kind in self.held:
                yield "no longer held", kind, partial(self.release, kind)
            else:
                yield "held", kind, partial(self.held.add, kind)
        for operation in self.waiting:
            yield "answered", operation, partial(self.reply, operation)
            if operation.outcome is None and operation.work is not do_nothing:
                yield "carried out", operation, operation.apply_effect
            if operation.outcome is None and operation.rejection is not None:
                yield "refused", operation, partial(self.fail, operation, operation.rejection)
            if operation.unknown is not None:
                yield "timed out", operation, partial(self.fail, operation, operation.unknown)
                yield "answer lost", operation, partial(self.lose_reply, operation)
        for operation in self._abandoned:
            yield "carried out late", operation, partial(self._apply_late, operation)


class HeldStore:
    """A state store whose operations have the kind "store".

    `stored` is the underlying store, which never waits. If `replies` is set, no response is lost. `on_access` receives
    the name and arguments of each operation as it begins.
    """

    def __init__(self, gate: Gate, on_access: Callable[[str, dict[str, Any]], None] = lambda *_: None) -> None:
        self._on_access = on_access
        self.stored = MemoryStore()
        self.replies = False
        self._gate = gate

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self.stored, name)

        async def call(*arguments: Any, **named: Any) -> Any:
            self._on_access(name, inspect.signature(method).bind(*arguments, **named).arguments)
            work = partial(method, *arguments, **named)
            return await self._gate.run(
                "store", work, unknown=None if self.replies else StoreUnavailableError("no answer")
            )

        return call


class HeldEngine:
    """An engine whose proposals have the kind "proposal", and whose linearizable reads have the kind "read"."""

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
        """Report that no leader is known, as during an etcd outage."""
        self._feed.publish(Leadership(None, self._feed.current.term, is_local=False))

    def regain_contact(self) -> None:
        """Report the leader again, possibly in the same term."""
        self._feed.publish(self._engine.leadership())

    async def propose(self, command: bytes, *, timeout_ms: int) -> ApplyResult:
        """See `Engine`."""
        work = partial(self._engine.propose, command, timeout_ms=timeout_ms)
        return await self._gate.run("proposal", work, rejection=NotApplied("full"), unknown=OutcomeUnknown("silence"))

    async def read_barrier(self, *, timeout_ms: int) -> int:
        """See `Engine`."""
        work = partial(self._engine.read_barrier, timeout_ms=timeout_ms)
        return await self._gate.run("read", work, rejection=ReadFailed("no quorum"))


@define
class _HeldCall:
    """One end of a stream. A held write has been sent, as under flow control. A held read has not been delivered."""

    _gate: Gate
    _node: str
    _call: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    async def read(self) -> bytes | None:
        message: bytes | None = await self._call.read()
        await self._gate.run(f"{self._node} reads", do_nothing)
        return message

    async def write(self, message: bytes) -> None:
        await self._call.write(message)
        await self._gate.run(f"{self._node} writes", do_nothing)


@define
class HeldTransport:
    """A node's transport. Its stream operations have the kinds "NODE reads" and "NODE writes"."""

    _gate: Gate
    _node: str
    _transport: Transport

    def bind(self, host: str, port: int, services: Sequence[Service], *more: Any, **named: Any) -> Any:
        """See `Transport`."""

        def serve(method: StreamMethod, call: ServerCall) -> Awaitable[Status]:
            return method(_HeldCall(self._gate, self._node, call))

        held = [
            evolve(service, streams={name: partial(serve, method) for name, method in service.streams.items()})
            for service in services
        ]
        return self._transport.bind(host, port, held, *more, **named)

    def dial(self, address: str, **named: Any) -> Any:
        """See `Transport`."""
        channel: Any = self._transport.dial(address, **named)
        stream = channel.stream
        channel.stream = lambda method: _HeldCall(self._gate, self._node, stream(method))
        return channel

    def prefetch(self, address: str) -> None:
        """See `Transport`."""
        self._transport.prefetch(address)
