"""Calls actors: finds the owner in the local table, calls it here or by gRPC, and retries calls that no host served."""

from __future__ import annotations

import asyncio
import functools
from asyncio import _get_running_loop  # None where no loop runs
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from operator import attrgetter
from typing import Any, Protocol, TypeVar, cast

from attrs import define, field, frozen

from callboard.core.hosts.leases import stood_still
from callboard.core.state.slot_records import slot_of
from callboard.core.state.table_view import HostEntry, TableView
from callboard.host.actor.definition import (
    NO_CHAIN,
    PAYLOAD_BYTES_MAX,
    Actor,
    ActorType,
    Chain,
    Method,
    turn_of_task,
    type_name,
)
from callboard.host.client import tracing as spans
from callboard.host.client.results import Results, Sink
from callboard.host.client.stream import CallStream, message_bytes_max
from callboard.host.common.errors import (
    ActivationFailedError,
    ActorFailedError,
    BadCallError,
    BusyError,
    CallError,
    NotOwnerError,
    NotServedError,
    OutcomeUnknownError,
    ReentrancyError,
    ResultError,
)
from callboard.host.common.limits import answer_ms
from callboard.host.common.logs import library_logger
from callboard.host.common.remote_errors import Raised
from callboard.host.common.validation import check_numbers, check_texts
from callboard.host.stores.base import ActorKey, StoreError, check_key
from callboard.protos.generated import actors_pb2
from callboard.protos.generated.actors_pb2 import InvokeRequest
from callboard.system import System
from callboard.transport import Code, StatusError
from callboard.transport.identity import HostIdentity
from callboard.transport.tls import RenewedCertificates
from callboard.util.forks import check_not_forked
from callboard.util.futures import TimeLimit
from callboard.util.log_throttle import LastingTrouble, Refusals

# A client that remembers so many redirections forgets them all: hosts redirect its calls again.
HINTS_MAX = 10_000
UNREACHED_S = 3.0
PAYLOAD_BYTES_LIMIT = 1024 * 1024 * 1024
"""The largest `CallSettings.payload_bytes_max`: gRPC has 32 bits for the size of a message."""
CLOSED = "this process calls no actors any more: its host or router is closed"
NOT_STARTED = "this process has not started its host or router: use `async with`"
OTHER_LOOP = (
    "this host or router runs in another thread or event loop, and only there can its client and the contexts of its "
    "actors be used: from here use `router.run(call)` of `in_thread` or SyncRouter, or "
    "`asyncio.run_coroutine_threadsafe(call, loop)`"
)
GONE_MS = 500
"""After a host has left, a call waits this much longer for its answer; then the call fails as "may have run"."""
NOBODY_MS = 1000
"""After so long a client logs that a call waits because no host has the type of its actor."""
REFUSALS = frozenset({Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.UNIMPLEMENTED})
"""The codes with which a host refuses a call before it looks for the actor."""

log = library_logger(__name__)

A = TypeVar("A", bound=Actor)

_slot_of_called = functools.lru_cache(maxsize=1024)(slot_of)
"""Remembers the slots of the actors that were called last: programs call few actors again and again."""


class Tables(Protocol):
    """Has the tables by which a client finds actors: a `Host`, or the `TableWatch` of a router."""

    @property
    def view(self) -> TableView | None:
        """The newest table; None before the first."""

    @property
    def incarnation(self) -> int:
        """The number of the host in this process; 0 if there is none."""

    @property
    def trouble(self) -> str:
        """Why there is no table, as far as it is known."""

    async def changed(self, timeout_s: float) -> None:
        """Return when another table is installed, or the time is over."""


@define(eq=False)
class Invocation:
    """One call of an actor's method, from its caller to the turn that runs it.

    `arguments`: encoded. `deadline_ms`: on the clock of the process that has this record. `chain`: to which the call
    belongs. `result_bytes_max`: the largest result that the caller accepts. `results`: takes the results of a method
    that streams them. `trace_context`: by which the turn continues the caller's trace (`callboard.host.client.tracing`).
    `clock_error_ms`: how much earlier `deadline_ms` is than the caller's, so that a caller with a fast clock gets a
    refusal in time. A method that has begun by then may run this much longer.
    """

    actor_type: str
    actor_id: str
    method: str
    arguments: bytes
    deadline_ms: int
    chain: Chain = NO_CHAIN
    result_bytes_max: int = PAYLOAD_BYTES_MAX
    results: Sink | None = None
    trace_context: Mapping[str, str] | None = None
    clock_error_ms: int = 0

    @classmethod
    def received(
        cls, request: InvokeRequest, deadline_ms: int, clock_error_ms: int, result_bytes_max: int, results: Sink | None
    ) -> Invocation:
        """Make the record of a call from another process, whose deadline is converted to this process's clock."""
        chain = Chain(request.chain_id, request.depth, tuple(request.path)) if request.chain_id else NO_CHAIN
        return cls(
            request.actor_type,
            request.actor_id,
            request.method,
            request.arguments,
            deadline_ms,
            chain,
            result_bytes_max,
            results,
            dict(request.trace_context),
            clock_error_ms,
        )

    def request(self) -> InvokeRequest:
        """The call on its way to another process."""
        return InvokeRequest(
            actor_type=self.actor_type,
            actor_id=self.actor_id,
            method=self.method,
            arguments=self.arguments,
            chain_id=self.chain.chain_id,
            depth=self.chain.depth,
            path=self.chain.path,
            trace_context=self.trace_context,
        )


@frozen
class CallSettings:
    """How a process calls actors.

    `timeout_ms`: of a call whose reference has none. `pause_ms`: before the client retries a call that no host
    served; doubled up to `pause_max_ms`. `payload_bytes_max`: of the arguments of a call that this process sends or
    accepts, and of a result that it accepts. `dial`: by a host's address in the tables, another one to dial it at
    (proxies, address translation).
    """

    timeout_ms: int = 10_000
    pause_ms: int = 20
    pause_max_ms: int = 500
    payload_bytes_max: int = PAYLOAD_BYTES_MAX
    dial: Mapping[str, str] = field(factory=dict)

    def __attrs_post_init__(self) -> None:
        check_numbers(self, above_0=("timeout_ms", "pause_ms", "pause_max_ms", "payload_bytes_max"))
        if self.payload_bytes_max > PAYLOAD_BYTES_LIMIT:
            raise ValueError(f"payload_bytes_max: {self.payload_bytes_max} is above {PAYLOAD_BYTES_LIMIT}")
        check_texts("dial", self.dial)


@define
class CallFigures:
    """Counts of one client since its start. `healed`: calls that a host redirected to the owner, because the table here
    was older."""

    local: int = 0
    remote: int = 0
    retried: int = 0
    healed: int = 0
    unanswered: int = 0
    """Calls that failed because no host served them until their deadline, or because their host's reply never came."""


@frozen
class _Hint:
    """The owner of a slot by a table of `version`, which is newer than the local one."""

    owner: HostEntry
    version: int


@define(eq=False)
class Client:
    """Calls actors of one namespace. `local_call`: runs the calls of actors whose owner is this process."""

    namespace: str
    tables: Tables
    system: System = field(factory=System)
    settings: CallSettings = field(factory=CallSettings)
    certificates: RenewedCertificates | None = None
    local_call: Callable[[Invocation], Awaitable[bytes]] | None = None
    figures: CallFigures = field(factory=CallFigures)
    loop: asyncio.AbstractEventLoop | None = field(init=False, default=None)
    """The event loop of the host or router; None before its start."""
    is_debugged: bool = field(init=False, default=False)
    """Whether this is the client of a host under `callboard dev`. A breakpoint may move a turn's deadline there, so
    the turn's calls do not inherit that deadline; they are cancelled with the turn."""
    _traced: bool = field(init=False, factory=spans.are_wanted)
    _streams: dict[HostEntry, CallStream] = field(factory=dict)
    """For each host the stream that takes new calls."""
    _open: dict[CallStream, HostEntry] = field(factory=dict)
    """All streams, also those that only wait for the replies of their last calls."""
    _gone: dict[HostEntry, asyncio.TimerHandle] = field(factory=dict)
    _unreached: dict[HostEntry, tuple[LastingTrouble, str]] = field(factory=dict)
    other_loop: str = field(init=False, default=OTHER_LOOP)
    """The error for a call in another event loop. A test cluster has other advice."""
    _warned: Refusals = field(init=False, factory=Refusals)
    _closed: bool = field(init=False, default=False)
    _references: dict[type[Actor], type[_Reference]] = field(factory=dict)
    _hints: dict[tuple[str, int], _Hint] = field(factory=dict)
    _followed: int = 0
    """The version of the last table."""

    def actor(self, actor_class: type[A], actor_id: str, *, timeout_ms: int | None = None) -> A:
        """A reference to one actor, to be used like the actor itself: its methods are calls.

        Raises:
            BadCallError: an id that no store can keep: empty, too long, or no valid text; or a `timeout_ms` that is no
                whole number.
            TypeError: a class that no host can run.
        """
        made = self._references.get(actor_class)
        if made is None:
            made = self._references[actor_class] = type("_Reference", (_Reference,), {}, kind=ActorType.of(actor_class))
        try:
            check_key(ActorKey(self.namespace, type_name(actor_class), actor_id))
        except StoreError as error:
            raise BadCallError(str(error)) from None
        if timeout_ms is not None and not isinstance(timeout_ms, int):
            raise BadCallError(f"timeout_ms: {timeout_ms!r:.80} is not a whole number")
        # A member of an enum becomes a plain str, as it does on its way to another host.
        return cast("A", made(self, str.__str__(actor_id), timeout_ms))

    def owner(self, actor_type: str, actor_id: str) -> HostEntry | None:
        """The actor's owner by the local table; None if it has none. Raises TypeError unless both arguments are str."""
        if not isinstance(actor_type, str):
            raise TypeError(f"actor_type: {actor_type!r:.80} is no str: give the name of the actor type")
        if not isinstance(actor_id, str):
            raise TypeError(f"actor_id: {actor_id!r:.80} is no str")
        view = self.tables.view
        table = None if view is None else view.tables.get(actor_type)
        if view is None or table is None:
            return None
        return view.hosts.get(table.owners[slot_of(actor_type, actor_id, view.slot_bits)])

    def call(
        self,
        actor_type: str,
        actor_id: str,
        method: str,
        arguments: bytes,
        timeout_ms: int | None = None,
        *,
        results: Results | None = None,
    ) -> Coroutine[Any, Any, bytes]:
        """Make one call with encoded arguments, and return the encoded result. `results`: for a method that streams
        them.

        A call that a turn makes ends at the deadline of the turn's own call at the latest. The call is a span if the
        application has set up OpenTelemetry.

        Raises:
            CallError: its class says whether the method may have run.
            RuntimeError: as `check_loop`.
        """
        if _get_running_loop() is not self.loop:
            self.check_loop()
        limit = self.settings.payload_bytes_max
        if len(arguments) > limit:
            raise BadCallError(f"arguments of {actor_type}.{method}: {len(arguments)} bytes; the limit is {limit}")
        now_ms = self.system.clock.now_ms()
        deadline_ms = now_ms + (self.settings.timeout_ms if timeout_ms is None else timeout_ms)
        turn, chain = turn_of_task(), NO_CHAIN
        if turn is not None and not (turn.over or turn.is_saving or turn.handled):  # a task may outlive its method
            chain = turn.chain_of_calls(self.system.token)
            if turn.began and turn.deadline_ms is not None and not self.is_debugged:  # not in `on_activate`
                deadline_ms = min(deadline_ms, turn.deadline_ms)
        call = Invocation(actor_type, actor_id, method, arguments, deadline_ms, chain, limit, results)
        if self._traced:
            return spans.in_call(call, functools.partial(self._call, call, now_ms))
        return self._call(call, now_ms)

    def check_loop(self) -> None:
        """Raise RuntimeError in another process, thread or event loop than that of the host or router."""
        if _get_running_loop() is self.loop:
            return
        check_not_forked()
        if self.loop is None:
            return
        if self.loop.is_closed():
            raise RuntimeError("the event loop of this host or router has ended: start another one in the present loop")
        raise RuntimeError(self.other_loop)

    async def _call(self, call: Invocation, now_ms: int) -> bytes:
        """Find the owner and call it. Retry after NotOwnerError and NotServedError, until the deadline.

        The caller gets every other error at once, also of calls that surely did not run (`DefiniteOrUnknown`).

        Raises:
            CallError: its class says whether the method may have run.
        """
        until_ms = call.deadline_ms - answer_ms(call.deadline_ms - now_ms)
        pause_ms, last = self.settings.pause_ms, "the deadline was over before the call was sent"
        at_turn: HostEntry | None = None
        nobody_since_ms = 0
        while now_ms < until_ms:
            if self._closed:
                raise NotServedError(CLOSED)
            view, redirected = self.tables.view, False
            owner = at_turn or self._owner(call, view)
            try:
                if owner is not None:
                    return await self._attempt(owner, call)
                last = self._nobody(call.actor_type)
                nobody_since_ms = nobody_since_ms or now_ms
                if now_ms - nobody_since_ms >= NOBODY_MS:
                    self._warn(call, last, now_ms)
            except (NotOwnerError, NotServedError) as error:
                last = str(error)
                self.figures.retried += 1
                if isinstance(error, NotOwnerError):
                    at_turn = error.owner if error.at_turn and at_turn is None else None
                    redirected = at_turn is not None or self._redirected(error, owner, call)
                else:
                    at_turn = None
            now_ms = self.system.clock.now_ms()
            if not redirected:
                if now_ms < until_ms and self.tables.view is view and not self._closed:
                    await self.tables.changed(min(pause_ms, until_ms - now_ms) / 1000)
                    now_ms = self.system.clock.now_ms()
                pause_ms = min(2 * pause_ms, self.settings.pause_max_ms)
        self.figures.unanswered += 1
        raise NotServedError(last)

    def _nobody(self, actor_type: str) -> str:
        """Why the actor has no owner."""
        view = self.tables.view
        if view is None:
            return f"no placement server has said yet where actors are: {self.tables.trouble}"
        if actor_type in view.tables and not view.hosts.keys().isdisjoint(view.tables[actor_type].owners):
            return f"no host owns the actor's slot: the hosts of {actor_type} are cordoned or draining"
        # The client builds this text at each retry, so it checks only the first slot of the other types.
        hosted = sorted(kind for kind, table in view.tables.items() if table.owners[0] in view.hosts)
        others = f"its hosts serve {', '.join(hosted)[:200]}" if hosted else "no host serves this namespace"
        return f"no host serves actor type {actor_type} in namespace {self.namespace}: {others}"

    def _warn(self, call: Invocation, reason: str, now_ms: int) -> None:
        """Log why a call waits. A host or router that has started logs by itself why it has no table."""
        is_unsaid = self.tables.view is not None or NOT_STARTED in reason
        if is_unsaid and self._warned.is_due(call.actor_type, reason, now_ms / 1000):
            log.warning("a call waits", call=f"{call.actor_type}.{call.method}", reason=reason)

    def _owner(self, call: Invocation, view: TableView | None) -> HostEntry | None:
        """Return the owner by the local table, unless a host with a newer table has named another one."""
        if view is None:
            return None
        slot = _slot_of_called(call.actor_type, call.actor_id, view.slot_bits)
        if self._hints and (hint := self._hints.get((call.actor_type, slot))) and hint.version > view.version:
            return hint.owner
        return view.hosts.get(view.tables[call.actor_type].owners[slot]) if call.actor_type in view.tables else None

    def _redirected(self, error: NotOwnerError, asked: HostEntry | None, call: Invocation) -> bool:
        """Remember the owner that a host named, if its table is newer than ours. Returns whether to retry there at
        once."""
        view = self.tables.view
        if error.owner is None or view is None or error.version <= view.version:
            return False
        if asked is not None and asked.incarnation == error.owner.incarnation:
            return False
        key = (call.actor_type, slot_of(call.actor_type, call.actor_id, view.slot_bits))
        known = self._hints.get(key)
        if known is not None and error.version <= known.version:
            return False
        if len(self._hints) >= HINTS_MAX:
            self._hints.clear()
        self._hints[key] = _Hint(error.owner, error.version)
        self.figures.healed += 1
        return True

    def _attempt(self, owner: HostEntry, call: Invocation) -> Awaitable[bytes]:
        """Have the owner run the call: by the runtime of this process, or by the owner's stream."""
        if self.local_call is not None and owner.incarnation == self.tables.incarnation:
            self.figures.local += 1
            return self.local_call(call)
        self.figures.remote += 1
        return self._sent(owner, call)

    async def _sent(self, owner: HostEntry, call: Invocation) -> bytes:
        timeout_ms = call.deadline_ms - self.system.clock.now_ms()
        try:
            reply = await self._stream(owner).call(call.request(), timeout_ms, cast("Results | None", call.results))
        except StatusError as error:
            self.figures.unanswered += error.sent
            if not error.sent and error.code not in REFUSALS:
                self._note_unreached(owner, error.text)
            raise _failed(error, owner) from None
        if self._unreached:
            self._unreached.pop(owner, None)
        if reply.HasField("failure"):
            raise failure_error(reply.failure)
        return reply.result

    def _note_unreached(self, owner: HostEntry, reason: str) -> None:
        trouble, _ = self._unreached.get(owner) or (LastingTrouble(UNREACHED_S), "")
        trouble.failed(self.system.clock.now_ms() / 1000)
        self._unreached[owner] = trouble, reason

    def unreached(self) -> dict[str, str]:
        """By name, the hosts that calls have not reached for UNREACHED_S, and why."""
        now_s = self.system.clock.now_ms() / 1000
        return {owner.name: reason for owner, (trouble, reason) in self._unreached.items() if trouble.lasts(now_s)}

    def _stream(self, owner: HostEntry) -> CallStream:
        """The stream for new calls to a host; another one after the last has ended or the TLS files were renewed."""
        stream = self._streams.get(owner)
        certificates = self.certificates.current() if self.certificates is not None else None
        if stream is not None and not stream.over and stream.certificates is certificates:
            return stream
        if stream is not None:
            stream.retire()
        limit = self.settings.payload_bytes_max
        channel = self.system.wire.dial(
            self.settings.dial.get(owner.address, owner.address),
            message_bytes=message_bytes_max(limit),
            certificates=self.certificates,
            expects=HostIdentity(self.namespace, owner.name),
        )
        stream = CallStream(channel, self.namespace, limit, certificates, self._ended)
        self._streams[owner] = stream
        self._open[stream] = owner
        return stream

    def _ended(self, stream: CallStream) -> None:
        owner = self._open.pop(stream)
        if self._streams.get(owner) is stream:
            del self._streams[owner]

    def follow(self, view: TableView, leave_ms: int) -> None:
        """Give up calls to hosts that are not in the new table, once their last turns must have ended.

        `leave_ms`: how long turns may go on in a host that leaves. A host that was removed because it was silent may be
        frozen: without this, its callers would wait until their deadline.
        """
        if view.version < self._followed:  # it is another cluster's, and so are the hints
            self._hints.clear()
        self._followed = view.version
        self._hints = {key: hint for key, hint in self._hints.items() if hint.version > view.version}
        # With the name, because a cluster that begins anew gives the same incarnations to other hosts.
        member = attrgetter("incarnation", "name")
        stay = {member(each) for each in (*view.hosts.values(), *(hint.owner for hint in self._hints.values()))}
        self._unreached = {owner: why for owner, why in self._unreached.items() if member(owner) in stay}
        for owner in self._open.values():  # in this order, and not in a set's: a simulation is the same in each process
            if member(owner) not in stay and owner not in self._gone:
                self._give_up_in(leave_ms + GONE_MS, owner)

    def _give_up_in(self, patience_ms: int, owner: HostEntry) -> None:
        due_ms = self.system.clock.now_ms() + patience_ms
        self._gone[owner] = asyncio.get_running_loop().call_later(patience_ms / 1000, self._give_up, owner, due_ms)

    def _give_up(self, owner: HostEntry, due_ms: int) -> None:
        if stood_still(due_ms, self.system.clock.now_ms()):
            self._give_up_in(GONE_MS, owner)
            return
        self._gone.pop(owner, None)
        for stream in [each for each, to in self._open.items() if to == owner]:
            stream.give_up()

    async def close(self, grace_ms: int = 0) -> None:
        """Refuse new calls, wait for `grace_ms` at most for those that run, and give up the rest. Idempotent."""
        self._closed = True
        for timer in self._gone.values():
            timer.cancel()
        self._gone.clear()
        await asyncio.gather(*(stream.close(grace_ms) for stream in list(self._open)))


class _Reference:
    """Stands for an actor. `Client.actor` makes a subclass for each actor type, whose methods make calls.

    Its own attributes begin with two underscores: Python gives them names that no method of an actor has.
    """

    __kind: ActorType
    __target: tuple[Client, str, str, int]

    def __init_subclass__(cls, kind: ActorType) -> None:
        """Give the class a method for each of the actor's. It has the name of that one, by which Python warns if an
        `await` was forgotten."""
        cls.__kind = kind
        for name, called in kind.methods.items():
            makes_call = cls.__streaming(called) if called.streams else cls.__returning(called)
            setattr(cls, name, functools.wraps(called.function)(makes_call))

    def __init__(self, client: Client, actor_id: str, timeout_ms: int | None) -> None:
        timeout_ms = client.settings.timeout_ms if timeout_ms is None else timeout_ms
        self.__dict__["_Reference__target"] = client, self.__kind.name, actor_id, timeout_ms  # without `__setattr__`

    def __setattr__(self, name: str, value: object) -> None:
        """Refuse an assignment, which would not reach the actor. A test may replace a method."""
        if name not in self.__kind.methods:
            raise AttributeError(f"a reference cannot set {self.__kind.name}.{name}: callers need a @method for that")
        super().__setattr__(name, value)

    def __getattr__(self, name: str) -> Any:
        """Say what is wrong with a name that is no method of the actor."""
        if name.startswith("__"):  # modules such as copy look for them, also before there are other attributes
            raise AttributeError(name)
        if hasattr(self.__kind.actor_class, name):
            if not callable(getattr(self.__kind.actor_class, name)):
                raise AttributeError(f"{self.__kind.name}.{name} is no method: callers need a @method that returns it")
            is_hidden = getattr(getattr(self.__kind.actor_class, name), "__name__", name) != name
            why = "its decorator needs functools.wraps" if is_hidden else "only the actor itself can use it"
            raise AttributeError(f"{self.__kind.name}.{name} has no @method: {why}")
        raise AttributeError(f"actor type {self.__kind.name} has no method {name!r}")

    def __deepcopy__(self, _memo: object) -> _Reference:
        """The same reference: it does not change, and `dataclasses.asdict` copies what it finds."""
        return self

    def __dir__(self) -> list[str]:
        """The actor's methods: Python completes names by them, and says which one was meant by a wrong one."""
        return list(self.__kind.methods)

    @staticmethod
    def __returning(called: Method) -> Callable[..., Any]:
        async def call(self: _Reference, /, *arguments: Any, **keywords: Any) -> Any:
            payload = called.encode_arguments(arguments, keywords)
            client, actor_type, actor_id, timeout_ms = self.__target
            return _decoded(called, await client.call(actor_type, actor_id, called.name, payload, timeout_ms))

        return call

    @staticmethod
    def __streaming(called: Method) -> Callable[..., Any]:
        """The call ends with the last result, or when the reader stops."""

        async def call(self: _Reference, /, *arguments: Any, **keywords: Any) -> AsyncIterator[Any]:
            payload = called.encode_arguments(arguments, keywords)
            client, actor_type, actor_id, timeout_ms = self.__target
            results = Results(timeout_ms)
            call = asyncio.ensure_future(
                client.call(actor_type, actor_id, called.name, payload, timeout_ms, results=results)
            )
            call.add_done_callback(lambda _: results.end())
            try:
                while (result := await results.take()) is not None:
                    yield _decoded(called, result)
                await call
            finally:
                call.cancel()
                await asyncio.gather(call, return_exceptions=True)

        return call

    def __repr__(self) -> str:
        _, actor_type, actor_id, _ = self.__target
        return f"<reference to actor {actor_type}/{actor_id}>"


def _decoded(called: Method, result: bytes) -> Any:
    """Raises ActorFailedError if the result does not fit the annotation, which may be another one in the host."""
    try:
        value = called.decode_result(result)
    except ResultError as error:
        raise ActorFailedError(type(error).__name__, str(error)) from error
    if called.result.has_objects and (turn := turn_of_task()) is not None:
        turn.receive(value, result, called.result.decode)
    return value


def _failed(error: StatusError, owner: HostEntry) -> CallError:
    """Return the error for a call that ended with a gRPC status instead of the host's reply."""
    host = f"host {owner.name} at {owner.address}"
    if error.code in REFUSALS:
        return BadCallError(f"{host} refuses the call: {error.text}")
    if error.sent:
        lost = f"the connection to {host} broke" if error.code is Code.UNAVAILABLE else f"{host}: {error.text}"
        return OutcomeUnknownError(f"{lost}. Whether the method has run is not known")
    return NotServedError(f"{host} cannot be reached: {error.text}")


_ERRORS: dict[int, type[CallError]] = {
    actors_pb2.Failure.NOT_SERVED: NotServedError,
    actors_pb2.Failure.BUSY: BusyError,
    actors_pb2.Failure.BAD_CALL: BadCallError,
    actors_pb2.Failure.REENTRANCY: ReentrancyError,
}


def failure_error(failure: actors_pb2.Failure) -> CallError:
    """The error that a failure on the wire stands for."""
    if failure.kind == actors_pb2.Failure.NOT_OWNER:
        owner = HostEntry(failure.owner, failure.owner_name, failure.owner_address) if failure.owner else None
        return NotOwnerError(failure.text, failure.version, owner, at_turn=failure.at_turn)
    if failure.kind in {actors_pb2.Failure.ACTOR_FAILED, actors_pb2.Failure.ACTIVATION_FAILED}:
        before = failure.kind == actors_pb2.Failure.ACTIVATION_FAILED
        raised = Raised(failure.error_class, failure.error_state, failure.traceback)
        return (ActivationFailedError if before else ActorFailedError)(failure.error_type, failure.text, raised)
    return _ERRORS.get(failure.kind, OutcomeUnknownError)(failure.text)


def failure_message(error: CallError) -> actors_pb2.Failure:
    """The inverse of `failure_error`."""
    if isinstance(error, NotOwnerError):
        failure = actors_pb2.Failure(kind=actors_pb2.Failure.NOT_OWNER, text=str(error), version=error.version)
        if error.owner is not None:
            failure.owner, failure.owner_name = error.owner.incarnation, error.owner.name
            failure.owner_address, failure.at_turn = error.owner.address, error.at_turn
        return failure
    if isinstance(error, ActorFailedError):
        before = isinstance(error, ActivationFailedError)
        kind = actors_pb2.Failure.ACTIVATION_FAILED if before else actors_pb2.Failure.ACTOR_FAILED
        return actors_pb2.Failure(
            kind=kind,
            text=error.text,
            error_type=error.error_type,
            error_class=error.raised.class_name,
            error_state=error.raised.state,
            traceback=error.raised.traceback,
        )
    for number, error_class in _ERRORS.items():
        if isinstance(error, error_class):
            return actors_pb2.Failure(kind=cast("Any", number), text=str(error))
    return actors_pb2.Failure(kind=actors_pb2.Failure.UNKNOWN_OUTCOME, text=str(error))


class Changes:
    """Wakes the tasks that wait for a change."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Wake all who wait."""
        self._event.set()
        self._event = asyncio.Event()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Return at the next `notify`, or when the time is over."""
        event = self._event
        try:
            async with TimeLimit(timeout_s):
                await event.wait()
        except TimeoutError:
            pass
