"""Repeats the calls to idempotent and read-only methods after a host, a connection or the store has failed."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import msgspec
from attrs import define, evolve, field

from callboard.host.common.errors import (
    ActorFailedError,
    BadCallError,
    CallError,
    KeyReusedError,
    MessageLimitError,
    NotServedError,
    OutcomeUnknownError,
    StoreError,
)
from callboard.host.common.idempotency import KEY_ARGUMENT, Answer, AnswerKind, Key, Repeats, add_argument
from callboard.host.common.invocation import Invocation, decode_failure
from callboard.host.common.limits import REPLY_MS, add_jitter
from callboard.host.common.stats import CallStats
from callboard.protos.generated import actors_pb2
from callboard.system import System

LOST_HOSTS_MAX = 2
"""A call that has lost this many hosts may be what crashes them."""
PAUSE_MS, PAUSE_MAX_MS = 20, 2_000

Send = Callable[[Invocation, int], Coroutine[Any, Any, bytes]]
"""Makes a call, given the time. It may try several hosts, but at most one runs the method."""

_decode_answer = msgspec.msgpack.Decoder(Answer).decode


@define(eq=False)
class _Attempts:
    """The failed attempts of one call."""

    doubt: CallError | None = None
    """The latest error of an attempt that may have taken effect, or still may."""
    lost_hosts: set[int] = field(factory=set)
    pause_ms: int = PAUSE_MS


@define(eq=False)
class Repeater:
    """Repeats the calls of one client."""

    _system: System
    _stats: CallStats
    _keys: int = field(init=False, default=0)

    def wrap(self, send: Send, repeats: Repeats | None, key: str | None) -> Send:
        """Return `send` with repeats, for a method that allows them or a call that has a key."""
        if repeats is Repeats.READ_ONLY:
            return partial(self._read, send)
        return partial(self._call_once, send, self._generate_key() if key is None else Key(str.__str__(key), False))

    def _generate_key(self) -> Key:
        """Return a unique key. They ascend, which saves the host a read."""
        self._keys += 1
        return Key(f"{self._system.clock.wall_ms():011x}{self._keys:08x}{self._system.generate_token()}", True)

    async def _read(self, send: Send, call: Invocation, now_ms: int) -> bytes:
        attempts = _Attempts()
        while True:
            try:
                return await send(call, now_ms)
            except CallError as error:
                if not _is_transient(error) or self._find_obstacle(call, attempts, error):
                    raise
            now_ms = await self._pause(attempts)

    # @spec: tla/stores/Receipts.tla::Send, Return
    async def _call_once(self, send: Send, key: Key, call: Invocation, now_ms: int) -> bytes:
        """Return the encoded result of the one run that has taken effect. Raises CallError."""
        plain, call.arguments, attempts = call.arguments, _add_key(call, key), _Attempts()
        while True:
            try:
                reply = await send(call, now_ms)
            except CallError as error:
                if attempts.doubt is None and key.is_generated and isinstance(error, BadCallError):
                    break
                self._check_may_repeat(call, attempts, error)
            else:
                return _open_answer(call, key, reply)
            now_ms = await self._pause(attempts)
        # During a deploy, the host's class may lack the mark. Nothing has run, so one plain call is safe.
        return await send(evolve(call, arguments=plain), self._system.clock.now_ms())

    def _check_may_repeat(self, call: Invocation, attempts: _Attempts, error: CallError) -> None:
        """Raise the error for the application, unless a call with a key gets another attempt."""
        if attempts.doubt is None and not _is_transient(error):
            raise error
        if not error.definite:
            attempts.doubt = error
        if obstacle := self._find_obstacle(call, attempts, error):
            if attempts.doubt is None:
                raise error
            text = f"{call.actor_type}.{call.method} has no answer, and {obstacle}: {error}"
            raise OutcomeUnknownError(text) from attempts.doubt

    def _find_obstacle(self, call: Invocation, attempts: _Attempts, error: CallError) -> str | None:
        """Record a failed attempt, and return why no other may follow, if so."""
        if lost := error._lost_host:  # noqa: SLF001
            attempts.lost_hosts.add(lost)
        if len(attempts.lost_hosts) >= LOST_HOSTS_MAX:
            return f"has lost {len(attempts.lost_hosts)} hosts, which it may have crashed"
        is_late = self._system.clock.now_ms() + attempts.pause_ms + 2 * REPLY_MS >= call.deadline_ms
        # `Send` raises NotServedError only at the deadline, or if the client is closed.
        return "cannot wait longer" if is_late or isinstance(error, NotServedError) else None

    async def _pause(self, attempts: _Attempts) -> int:
        """Wait before a repeat, and return the time."""
        await asyncio.sleep(add_jitter(attempts.pause_ms, self._system.random) / 1000)
        attempts.pause_ms = min(2 * attempts.pause_ms, PAUSE_MAX_MS)
        self._stats.repeated += 1
        return self._system.clock.now_ms()


def _add_key(call: Invocation, key: Key) -> bytes:
    try:
        arguments = add_argument(call.arguments, KEY_ARGUMENT, key)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadCallError(f"arguments of {call.actor_type}.{call.method}: {error}") from None
    if len(arguments) > call.result_bytes_max:  # `payload_bytes_max` limits both
        size = f"{len(arguments)} bytes with the idempotency key; the limit is {call.result_bytes_max}"
        raise BadCallError(f"arguments of {call.actor_type}.{call.method}: {size}")
    return arguments


def _open_answer(call: Invocation, key: Key, reply: bytes) -> bytes:
    """Return the result in an answer, or raise its error."""
    try:
        kind, payload = _decode_answer(reply)
    except msgspec.DecodeError as error:
        raise OutcomeUnknownError(f"{call.actor_type}.{call.method} has an unknown kind of answer: {error}") from None
    if kind is AnswerKind.RESULT:
        return payload
    if kind is AnswerKind.FAILURE:
        raise decode_failure(actors_pb2.Failure.FromString(payload))
    text = f"idempotency_key {key.text!r} of {call.actor_type}/{call.actor_id} was used for another method or arguments"
    raise KeyReusedError(f"{text}: give each operation its own key")


def _is_transient(error: BaseException) -> bool:
    """Return whether a lost host, connection or store has caused the error. Limits and overload are for the caller."""
    root = error
    while isinstance(root, ActorFailedError) and root.__cause__ is not None:
        root = root.__cause__
    if isinstance(root, BaseExceptionGroup):
        return any(map(_is_transient, root.exceptions))
    if isinstance(root, StoreError):
        return type(root) not in (StoreError, MessageLimitError)
    return isinstance(root, OutcomeUnknownError) or (root is not error and isinstance(root, NotServedError))
