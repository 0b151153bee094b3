"""Calls actors: finds the owner in the local table, calls it here or by gRPC, and retries calls that no host served."""

from __future__ import annotations

import asyncio
import functools
from asyncio import _get_running_loop  # None where no loop runs
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol, TypeVar, Unpack, cast

from attrs import define, field, frozen

from callboard.core.state.slot_records import slot_of
from callboard.core.state.table_view import HostEntry, TableView
from callboard.host.actor.base import Actor
from callboard.host.actor.definition import ActorType, get_type_name
from callboard.host.actor.turn import get_current_turn
from callboard.host.client import tracing
from callboard.host.client.pool import ConnectionPool
from callboard.host.client.proxy import ActorProxy
from callboard.host.client.retries import RetryBudget
from callboard.host.client.settings import CallSettings
from callboard.host.common.errors import BadCallError, BusyError, NotOwnerError, NotServedError, StoreError
from callboard.host.common.invocation import NO_CHAIN, CallOptions, Invocation, check_options
from callboard.host.common.limits import compute_reply_margin_ms
from callboard.host.common.logs import get_logger
from callboard.host.common.results import Results
from callboard.host.common.stats import CallStats
from callboard.host.stores.base import ActorKey, check_key
from callboard.system import System
from callboard.transport.tls import CertificateReloader
from callboard.util.forks import check_not_forked
from callboard.util.log_throttle import RejectionThrottle

log = get_logger(__name__)

# A client that remembers so many redirections forgets them all: hosts redirect its calls again.
HINTS_MAX = 10_000
HINT_TTL_MS = 2000
"""How long a redirect overrides the local table. A newer table normally arrives much sooner."""
CLOSED = "this process calls no actors any more: its host or router is closed"
NOT_STARTED = "this process has not started its host or router: use `async with`"
OTHER_LOOP = (
    "this host or router runs in another thread or event loop, and only there can its client and the contexts of its "
    "actors be used: from here use `router.run(call)` of `in_thread` or SyncRouter, or "
    "`asyncio.run_coroutine_threadsafe(call, loop)`"
)
NOBODY_MS = 1000
"""After so long a client logs that a call waits because no host has the type of its actor."""

A = TypeVar("A", bound=Actor)

_slot_of_called = functools.lru_cache(maxsize=1024)(slot_of)
"""Remembers the slots of the actors that were called last: programs call few actors again and again."""


class TableSource(Protocol):
    """Has the tables by which a client finds actors: a host's `Membership`, or the `TableWatch` of a router."""

    @property
    def view(self) -> TableView | None:
        """The newest table; None before the first."""

    @property
    def incarnation(self) -> int:
        """The number of the host in this process; 0 if there is none."""

    @property
    def last_error(self) -> str:
        """Why there is no table, as far as it is known."""

    async def changed(self, timeout_s: float) -> None:
        """Return when another table is installed, or the time is over."""


@frozen
class _Hint:
    """The owner of a slot by a table of `version`, which is newer than the local one."""

    owner: HostEntry
    version: int
    expires_ms: int


@define(eq=False)
class Client:
    """Calls actors of one namespace. `local_call`: runs the calls of actors whose owner is this process."""

    namespace: str
    tables: TableSource
    system: System = field(factory=System)
    settings: CallSettings = field(factory=CallSettings)
    certificates: CertificateReloader | None = None
    local_call: Callable[[Invocation], Awaitable[bytes]] | None = None
    stats: CallStats = field(factory=CallStats)
    loop: asyncio.AbstractEventLoop | None = field(init=False, default=None)
    """The event loop of the host or router; None before its start."""
    is_debugged: bool = field(init=False, default=False)
    """Whether this is the client of a host under `callboard dev`. A breakpoint may move a turn's deadline there, so
    the turn's calls do not inherit that deadline; they are cancelled with the turn."""
    _traced: bool = field(init=False, factory=tracing.is_enabled)
    other_loop: str = field(init=False, default=OTHER_LOOP)
    """The error for a call in another event loop. A test cluster has other advice."""
    _warned: RejectionThrottle = field(init=False, factory=RejectionThrottle)
    _closed: bool = field(init=False, default=False)
    _references: dict[type[Actor], type[ActorProxy]] = field(factory=dict)
    _hints: dict[tuple[str, int], _Hint] = field(factory=dict)
    _retry_budgets: defaultdict[int, RetryBudget] = field(init=False, factory=lambda: defaultdict(RetryBudget))
    """By the host's incarnation. A new table resets them."""
    pool: ConnectionPool = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.pool = ConnectionPool(
            namespace=self.namespace,
            system=self.system,
            settings=self.settings,
            certificates=self.certificates,
            stats=self.stats,
        )

    def bind_loop(self) -> None:
        """Restrict this client to the running event loop."""
        self.loop = asyncio.get_running_loop()

    def actor(self, actor_class: type[A], actor_id: str, **options: Unpack[CallOptions]) -> A:
        """A reference to one actor, to be used like the actor itself: its methods are calls.

        Raises:
            BadCallError: an id that no store can keep: empty, too long, or no valid text; or a `timeout_ms` that is no
                whole number.
            TypeError: a class that no host can run, or an option that is not in `CallOptions`.
        """
        made = self._references.get(actor_class)
        if made is None:
            made = self._references[actor_class] = type(
                "ActorProxy", (ActorProxy,), {}, kind=ActorType.from_class(actor_class)
            )
        try:
            check_key(ActorKey(self.namespace, get_type_name(actor_class), actor_id))
        except StoreError as error:
            raise BadCallError(str(error)) from None
        check_options(options)
        if options.get("timeout_ms") is None:
            options["timeout_ms"] = self.settings.timeout_ms
        # A member of an enum becomes a plain str, as it does on its way to another host.
        return cast("A", made(self._invoke, str.__str__(actor_id), options))

    def owner(self, actor_type: str, actor_id: str) -> HostEntry | None:
        """Return the actor's owner according to the local table, or None if it has none.

        This is a routing hint, not a lock. The table may be stale and the lease is not checked, so two hosts can each
        see themselves as the owner. Do work that needs exclusive ownership in an actor or an `owned` function.

        Raises:
            TypeError: an argument is not a str.
        """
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
        *,
        results: Results | None = None,
        **options: Unpack[CallOptions],
    ) -> Coroutine[Any, Any, bytes]:
        """Make one call with encoded arguments, and return the encoded result. `results`: for a method that streams
        them.

        A call that a turn makes ends at the deadline of the turn's own call at the latest. The call is a span if the
        application has set up OpenTelemetry.

        Raises:
            CallError: its class says whether the method may have run.
            RuntimeError: as `check_loop`.
        """
        check_options(options)
        return self._invoke(actor_type, actor_id, method, arguments, options, results)

    def _invoke(  # noqa: PLR0917  # has the signature `Invoke`
        self,
        actor_type: str,
        actor_id: str,
        method: str,
        arguments: bytes,
        options: CallOptions,
        results: Results | None,
    ) -> Coroutine[Any, Any, bytes]:
        if _get_running_loop() is not self.loop:
            self.check_loop()
        limit = self.settings.payload_bytes_max
        if len(arguments) > limit:
            raise BadCallError(f"arguments of {actor_type}.{method}: {len(arguments)} bytes; the limit is {limit}")
        now_ms = self.system.clock.now_ms()
        timeout_ms = options.get("timeout_ms")
        deadline_ms = now_ms + (self.settings.timeout_ms if timeout_ms is None else timeout_ms)
        turn, chain = get_current_turn(), NO_CHAIN
        if turn is not None and not (turn.over or turn.is_saving or turn.handled):  # a task may outlive its method
            chain = turn.extend_chain(self.system.generate_token)
            if turn.began and turn.deadline_ms is not None and not self.is_debugged:  # not in `on_activate`
                deadline_ms = min(deadline_ms, turn.deadline_ms)
        call = Invocation(actor_type, actor_id, method, arguments, deadline_ms, chain, limit, results)
        if self._traced:
            return tracing.trace_call(call, functools.partial(self._call, call, now_ms))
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

        A retry to the same host that exceeds its `RetryBudget` is put off for another pause.
        The caller gets every other error at once, also of calls that surely did not run (`DefiniteOrUnknown`).

        Raises:
            CallError: its class says whether the method may have run.
        """
        until_ms = call.deadline_ms - compute_reply_margin_ms(call.deadline_ms - now_ms)
        pause_ms, last = self.settings.pause_ms, "the deadline was over before the call was sent"
        at_turn: HostEntry | None = None
        tried: HostEntry | None = None
        nobody_since_ms = 0
        while now_ms < until_ms:
            if self._closed:
                raise NotServedError(CLOSED)
            view, redirected = self.tables.view, False
            owner = at_turn or self._find_owner(call, view)
            try:
                if owner is None:
                    last = self._explain_missing_owner(call.actor_type)
                    nobody_since_ms = nobody_since_ms or now_ms
                    self._warn(call, last, nobody_since_ms, now_ms)
                elif tried is None or owner != tried:
                    tried = owner
                    return await self._attempt(owner, call)
                elif (budget := self._retry_budgets[owner.incarnation]).try_spend(now_ms):
                    result = await self._attempt(owner, call)
                    budget.record_success()
                    return result
            except BusyError:
                await asyncio.sleep(0)  # a caller in the host that retries in a loop must not block the event loop
                raise
            except (NotOwnerError, NotServedError) as error:
                last = str(error)
                self.stats.retried += 1
                if isinstance(error, NotOwnerError):
                    at_turn = error.owner if error.at_turn and at_turn is None else None
                    redirected = at_turn is not None or self._record_redirect(error, owner, call)
                else:
                    at_turn = None
            now_ms = self.system.clock.now_ms()
            if not redirected:
                if now_ms < until_ms and self.tables.view is view and not self._closed:
                    await self.tables.changed(min(pause_ms, until_ms - now_ms) / 1000)
                    now_ms = self.system.clock.now_ms()
                pause_ms = min(2 * pause_ms, self.settings.pause_max_ms)
        self.stats.unanswered += 1
        raise NotServedError(last)

    def _explain_missing_owner(self, actor_type: str) -> str:
        """Why the actor has no owner."""
        view = self.tables.view
        if view is None:
            return f"no placement server has said yet where actors are: {self.tables.last_error}"
        if actor_type in view.tables and not view.hosts.keys().isdisjoint(view.tables[actor_type].owners):
            return f"no host owns the actor's slot: the hosts of {actor_type} are cordoned or draining"
        # The client builds this text at each retry, so it checks only the first slot of the other types.
        hosted = sorted(kind for kind, table in view.tables.items() if table.owners[0] in view.hosts)
        others = f"its hosts serve {', '.join(hosted)[:200]}" if hosted else "no host serves this namespace"
        return f"no host serves actor type {actor_type} in namespace {self.namespace}: {others}"

    def _warn(self, call: Invocation, reason: str, since_ms: int, now_ms: int) -> None:
        """Log why a call waits. A host or router that has started logs by itself why it has no table."""
        is_unsaid = self.tables.view is not None or NOT_STARTED in reason
        if now_ms - since_ms >= NOBODY_MS and is_unsaid and self._warned.is_due(call.actor_type, reason, now_ms / 1000):
            log.warning("a call waits", call=f"{call.actor_type}.{call.method}", reason=reason)

    def _find_owner(self, call: Invocation, view: TableView | None) -> HostEntry | None:
        """Return the owner by the local table, unless a host with a newer table has named another one."""
        if view is None:
            return None
        slot = _slot_of_called(call.actor_type, call.actor_id, view.slot_bits)
        if self._hints and (hint := self._hints.get((call.actor_type, slot))) and hint.version > view.version:
            if self.system.clock.now_ms() < hint.expires_ms:
                return hint.owner
            del self._hints[call.actor_type, slot]
        return view.hosts.get(view.tables[call.actor_type].owners[slot]) if call.actor_type in view.tables else None

    def _record_redirect(self, error: NotOwnerError, asked: HostEntry | None, call: Invocation) -> bool:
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
        self._hints[key] = _Hint(error.owner, error.version, self.system.clock.now_ms() + HINT_TTL_MS)
        self.stats.healed += 1
        return True

    def _attempt(self, owner: HostEntry, call: Invocation) -> Awaitable[bytes]:
        """Have the owner run the call: by the runtime of this process, or by the owner's stream."""
        if self.local_call is not None and owner.incarnation == self.tables.incarnation:
            self.stats.local += 1
            return self.local_call(call)
        self.stats.remote += 1
        return self.pool.send(owner, call)

    def set_cluster(self, cluster_id: str) -> None:
        """Name the cluster that the tables come from. If it has changed, drop all hints and streams."""
        if cluster_id != self.pool.cluster_id:
            self._hints.clear()
            self.pool.set_cluster(cluster_id)

    def follow(self, view: TableView, leave_ms: int, *, is_debugged: bool = False) -> None:
        """Give up calls to hosts that are not in the new table, once their last turns must have ended.

        `leave_ms`: how long turns may go on in a host that leaves. A host that was removed because it was silent may be
        frozen: without this, its callers would wait until their deadline.
        """
        self.is_debugged = is_debugged
        self._retry_budgets.clear()
        now_ms = self.system.clock.now_ms()
        self._hints = {
            key: hint for key, hint in self._hints.items() if hint.version > view.version and now_ms < hint.expires_ms
        }
        self.pool.keep_only((*view.hosts.values(), *(hint.owner for hint in self._hints.values())), leave_ms)

    async def close(self, grace_ms: int = 0) -> None:
        """Refuse new calls, wait for `grace_ms` at most for those that run, and give up the rest. Idempotent."""
        self._closed = True
        await self.pool.close(grace_ms)
