"""Race machines for a real client and its call streams, with scripted host responses."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from functools import partial

from callboard.core.state.slot_records import SlotTable
from callboard.core.state.table_view import HostEntry, TableView, make_view
from callboard.host import CallError, CallSettings
from callboard.host.client.invoker import Invoker
from callboard.host.common.errors import NotOwnerError, OutcomeUnknownError
from callboard.host.common.limits import REPLY_MS
from callboard.host.common.results import Results, Sink
from callboard.host.serving.stream import ServerCallStream, create_reply_buffer
from callboard.protos.generated.actors_pb2 import InvokeRequest
from callboard.testing.virtual_time import advance, settle
from callboard.transport import Server, ServerCall, ServerLimits, Service, Status
from callboard.util.notifier import ChangeNotifier
from tests.support.call_handlers import TaskHandler
from tests.support.races.held import Event, do_nothing
from tests.support.races.machine import Machine

HOSTS = {number: HostEntry(number, f"h{number}", f"h{number}:1") for number in (1, 2, 3)}
BYTES_MAX = 1 << 20
STREAMED = 3


class Callers(Machine):
    """A call runs at most once, gets its own reply, and has not run if its error is definite.

    A call fails only under a fault, and its turn is cancelled when its caller gives up. The machine is the client's
    `TableSource`.
    """

    rule = "DefiniteOrUnknown"
    incarnation, last_error = 0, ""
    view: TableView | None = None

    async def begin(self) -> None:
        self.changes = ChangeNotifier()
        self.invoker = Invoker("test", self, self.system("client"), CallSettings())
        self.servers: dict[int, Server] = {}
        self.served: list[ServerCallStream] = []
        for number, entry in HOSTS.items():
            service = Service("callboard.actors.v1.Actors", streams={"Exchange": partial(self._exchange, number)})
            transport = self.system(entry.name).transport
            self.servers[number] = transport.bind(entry.name, 1, [service], ServerLimits(BYTES_MAX), flag="")
            await self.servers[number].start()
        self.calls: list[asyncio.Task[None]] = []
        self.attempts = Counter[int]()
        self.ran, self.running, self.not_run, self.may_fail = set[int](), set[int](), set[int](), set[int]()
        self.broken = False
        """Whether a connection has broken, and the client may not know it yet."""
        self.install(1, 1)

    async def changed(self, timeout_s: float) -> None:
        await self.changes.wait(timeout_s)

    def install(self, version: int, owner: int) -> None:
        hosts = {number: HOSTS[number] for number in self.servers}
        self.view = make_view(version, 4, hosts, {"A": SlotTable((owner,) * 16, (version,) * 16)})
        self.changes.notify()
        self.invoker.follow(self.view, 100)

    async def _exchange(self, host: int, call: ServerCall) -> Status:
        await call.read()
        served = ServerCallStream(call, TaskHandler(partial(self._reply, host)), 1000, create_reply_buffer())
        self.served.append(served)
        try:
            return await served.serve()
        finally:
            self.served.remove(served)

    def rejection(self, host: int) -> CallError | None:
        """Return why a host does not serve the actor."""
        return None

    async def _reply(self, host: int, request: InvokeRequest, results: Sink | None) -> bytes:
        number = int(request.arguments)
        self.attempts[number] += 1
        if (error := self.rejection(host)) is not None:
            raise error
        self.require(number not in self.ran, f"call {number} runs twice")
        self.ran.add(number)
        self.running.add(number)
        try:
            for _ in range(STREAMED if results else 0):
                assert results is not None
                await results.wait_until_read(lambda: None)
                await results.put(request.arguments)
            await self.gate.run("turn", do_nothing)
        finally:
            self.running.remove(number)
        return request.arguments

    def open_calls(self) -> list[int]:
        return [number for number, call in enumerate(self.calls) if not call.done()]

    def break_calls(self) -> None:
        self.broken = True
        self.may_fail.update(self.open_calls())

    def call(self, timeout_ms: int = 100_000, *, streams: bool = False) -> None:
        if self.broken:
            self.may_fail.add(len(self.calls))
        self.calls.append(self.start(self._call(len(self.calls), timeout_ms, Results(timeout_ms) if streams else None)))

    async def _call(self, number: int, timeout_ms: int, results: Results | None) -> None:
        deadline_ms, mark, read = self.loop.now_ms() + timeout_ms, str(number).encode(), list[bytes]()
        reader = self.start(self._read(results, read))
        try:
            assert await self.invoker.invoke("A", "a", "m", mark, {"timeout_ms": timeout_ms}, results) == mark
        except CallError as error:
            if error.definite:
                self.not_run.add(number)
            if self.loop.now_ms() < deadline_ms - REPLY_MS and not self.has_cause(number, error):
                raise AssertionError(f"call {number} failed without a fault") from error
            assert self.loop.now_ms() <= deadline_ms + 1 or results, "a call outlasts its deadline"
            return
        finally:
            if results is not None:
                results.end()
        await reader
        assert read == ([mark] * STREAMED if results else [])

    async def _read(self, results: Results | None, read: list[bytes]) -> None:
        while results is not None and (result := await results.take()) is not None:
            read.append(result)
            await self.gate.run("reader", do_nothing)

    def has_cause(self, number: int, error: CallError) -> bool:
        """Return whether an injected fault explains why a call failed before its deadline."""
        return number in self.may_fail and isinstance(error, OutcomeUnknownError)

    def events(self) -> Iterator[Event]:
        yield "a call", len(self.calls), self.call
        for number in self.open_calls():
            yield "cancelled", number, self.calls[number].cancel

    async def check(self) -> None:
        assert self.ran.isdisjoint(self.not_run), (
            f"calls {self.ran.intersection(self.not_run)} ran despite a definite error"
        )

    def check_at_rest(self) -> None:
        self.broken = False

    async def reuse(self) -> None:
        await self.check_released()
        self.call(streams=True)
        await self.calls[-1]

    async def end(self) -> None:
        await advance(CallSettings().pause_max_ms + 1)
        assert not self.open_calls(), f"calls {self.open_calls()} were never served"
        await self.check_reuse()
        for served in self.served:
            served.retire()
        await settle()
        assert not self.served, "an idle stream stayed open after it was retired"
        await self.invoker.close()
        for server in self.servers.values():
            await server.stop(0)


class OneStream(Callers):
    """Calls to one host race with their deadlines and with streams that stall, close or break."""

    held = ("turn", "reader", "client reads", "client writes", "h1 reads", "h1 writes")
    pauses_ms = (30, 200)
    closed = False

    async def begin(self) -> None:
        await super().begin()
        self.gate.held.add("turn")

    def events(self) -> Iterator[Event]:
        yield from super().events()
        yield "a call with a deadline", len(self.calls), partial(self.call, 200)
        yield "a call that streams", len(self.calls), partial(self.call, streams=True)
        for served in self.served:
            yield "a stream ends", "the host takes no more calls", served.retire
            yield "a stream ends", "its connection breaks", self._reset
        if len(self.calls) % 4 == 1 and not self.closed:
            yield "the client is closed", "", self._close

    def _reset(self) -> None:
        self.break_calls()
        self.network.reset("client", "h1")

    def _close(self) -> None:
        self.closed = True
        self.start(self.invoker.close())

    def has_cause(self, number: int, error: CallError) -> bool:
        return self.closed or super().has_cause(number, error)

    async def check(self) -> None:
        await super().check()
        all_wait = not self.loop._soon and self.loop._next_due_s() > self.loop.time()
        if all_wait and all(each.kind in {"turn", "reader"} for each in self.gate.waiting):
            assert self.running <= set(self.open_calls()), "a turn continues after its caller gave up"


class Redirections(Callers):
    """A call finds the owner in a few attempts, although the actor moves, hosts die and tables arrive late."""

    held = ("turn", "client reads")
    pauses_ms = (30, 200)

    async def begin(self) -> None:
        self.table = (1, 1)
        """The newest version, and the owner in it."""
        self.known = dict.fromkeys(HOSTS, self.table)
        self.former: int | None = None
        """The former owner, while the moved actor finishes a turn there."""
        self.began_ms, self.news = self.loop.now_ms(), 0
        await super().begin()

    def rejection(self, host: int) -> CallError | None:
        version, owner = self.known[host]
        if host == self.former:
            return None
        if owner != host or self.known[host] != self.table:
            return NotOwnerError("moved", version, None if owner == host else HOSTS[owner])
        return None if self.former is None else NotOwnerError("busy", owner=HOSTS[self.former], at_turn=True)

    def events(self) -> Iterator[Event]:
        yield from super().events()
        for host in self.servers:
            if host != self.table[1]:
                yield "the actor moves", host, partial(self._move, host, None)
                yield "the actor moves during a turn", host, partial(self._move, host, self.table[1])
                yield "a host dies", host, partial(self._die, host)
            if self.known[host] != self.table:
                yield "a host learns", host, partial(self._learn, host)
        if self.view is not None and self.view.version < self.table[0]:
            yield "the client learns", self.table, partial(self._learn, None)
        if self.former is not None:
            yield "the last turn ends", self.former, partial(setattr, self, "former", None)

    def _move(self, owner: int, former: int | None) -> None:
        self.table, self.former = (self.table[0] + 1, owner), former

    def _die(self, host: int) -> None:
        self.break_calls()
        self.table = (self.table[0] + 1, self.table[1])
        self.start(self.servers.pop(host).stop(0))

    def _learn(self, host: int | None) -> None:
        self.news += 1
        if host is None:
            self.install(*self.table)
        else:
            self.known[host] = self.table

    async def check(self) -> None:
        await super().check()
        pauses = (self.loop.now_ms() - self.began_ms) // CallSettings().pause_ms
        assert max(self.attempts.values(), default=0) <= 3 * (1 + self.news + pauses), (
            "a call was retried without backoff"
        )

    async def end(self) -> None:
        self.former = None
        for host in (*self.servers, None):
            self._learn(host)
        await super().end()
