"""The workload of idempotent calls in simulated and live runs: appends to logbooks, for `checkers.appends`.

Callers crash, and send duplicates early and late, while others read and subscribe.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from datetime import timedelta
from random import Random

from attrs import define, field, frozen

from callboard.host import Actor, ActorFailedError, CallError, Client, StateStore, method, persistent, scan_state

LOGBOOKS = tuple("abcd")
TIMEOUT_MS = 10_000
DECLINING_SHARE = 0.2
"""Of the appends. Half of them raise, and a host logs only so many warnings per minute."""
WATCH_S = 1.5
LAST_ATTEMPTS = 5


class PlannedError(Exception):
    """Declines an append, after a change that must not be stored."""

    def __init__(self, position: int) -> None:
        super().__init__()
        self.position = position


class Logbook(Actor):
    """A list of tokens."""

    # Halved, this is the grace of receipts. It is short, so that sweeps run among the calls, but covers their timeout.
    idle_timeout_ms = 2 * TIMEOUT_MS
    tokens = persistent(list[int])

    @method(idempotent=timedelta(hours=1))
    async def add(self, token: int, declined_parity: int | None, hold_ms: int) -> int:
        """Append a token and return its position, from 1. Decline by position, so that another run could succeed."""
        self.tokens.append(token)
        await asyncio.sleep(hold_ms / 1000)
        if len(self.tokens) % 2 == declined_parity:
            raise PlannedError(len(self.tokens))
        return len(self.tokens)

    @method(read_only=True)
    async def read_last(self) -> tuple[int, list[int]]:
        """Return the number of tokens, and the last one if there is any."""
        return len(self.tokens), self.tokens[-1:]

    @method(read_only=True)
    async def follow(self) -> AsyncGenerator[tuple[int, list[int]]]:
        """Yield the same after each change."""
        while True:
            yield await self.read_last()
            await self.context.wait_for_change()


@frozen
class _Append:
    logbook: str
    key: str | None
    token: int
    declined_parity: int | None
    hold_ms: int


@define(eq=False)
class Appends:
    """The work of all callers. It outlives them like a durable queue, so any caller may repeat another's append."""

    _note: Callable[..., None]
    _count: int = field(init=False, default=0)
    _unanswered: dict[int, _Append] = field(init=False, factory=dict)
    """By token. This and the following lists have only the appends with a caller's key."""
    _answered: list[_Append] = field(init=False, factory=list)
    _declined: list[_Append] = field(init=False, factory=list)

    async def call_while(self, wanted: Callable[[], bool], client: Client, random: Random) -> None:
        """Be one caller."""
        while wanted():
            await self.step(client, random)
            await asyncio.sleep(random.uniform(0, 0.8))

    async def step(self, client: Client, random: Random) -> None:
        """Subscribe for a moment, repeat an append, or make a new one."""
        choice = random.random()
        if choice < 0.15:
            await self._watch(client, random.choice(LOGBOOKS))
        elif choice < 0.35 and self._unanswered:  # its caller has crashed or given up, or is still waiting
            await self._call(client, random.choice(list(self._unanswered.values())))
        elif choice < 0.45 and self._answered:
            await self._call(client, random.choice(self._answered))
        else:
            append = self._draw(random)
            with suppress(TimeoutError):  # the caller crashes
                async with asyncio.timeout(random.uniform(0, 0.05) if append.key and random.random() < 0.25 else None):
                    await self._call(client, append)

    async def finish(self, client: Client, store: StateStore, namespace: str) -> None:
        """Once the faults and callers have ended, get the missing answers, and write the store's lists as a note."""
        for append in list(self._declined):
            await self._call(client, append)
        for _ in range(LAST_ATTEMPTS):
            await asyncio.gather(*(self._call(client, append) for append in list(self._unanswered.values())))
        stored = {name: tokens async for name, tokens in scan_state(store, namespace, Logbook, Logbook.tokens)}
        self._note("logbooks", stored=stored, unanswered=list(self._unanswered))

    def _draw(self, random: Random) -> _Append:
        self._count = token = self._count + 1
        key = random.choice((None, f"z{token:08}", f"{random.getrandbits(32):x}/{token}"))  # ascending keys save a read
        parity = random.randrange(2) if random.random() < DECLINING_SHARE else None
        append = _Append(random.choice(LOGBOOKS), key, token, parity, random.choice((0, 0, 20, 200)))
        if key:
            self._unanswered[token] = append
        return append

    async def _call(self, client: Client, append: _Append) -> None:
        """Make one call, and write a note `answer`."""
        logbook = client.actor(Logbook, append.logbook, idempotency_key=append.key, timeout_ms=TIMEOUT_MS)
        what, position, text = "abandoned", 0, ""
        try:
            what, position = "added", await logbook.add(append.token, append.declined_parity, append.hold_ms)
        except CallError as error:
            if isinstance(error, ActorFailedError) and isinstance(error.__cause__, PlannedError):
                what, position = "declined", error.__cause__.position
            else:  # a definite error says nothing about other calls with the same key
                what, text = "rejected" if error.definite and not append.key else "unknown", str(error)[:200]
        finally:
            self._note("answer", logbook=append.logbook, token=append.token, what=what, position=position, error=text)
        if position and append.token in self._unanswered:
            self._answered.append(self._unanswered.pop(append.token))
            if what == "declined":
                self._declined.append(append)

    async def _watch(self, client: Client, name: str) -> None:
        """Write a note `shown` for a read, and for each result of a subscription."""
        logbook = client.actor(Logbook, name, timeout_ms=TIMEOUT_MS)
        with suppress(CallError, TimeoutError):
            length, last = await logbook.read_last()
            self._note("shown", logbook=name, length=length, last=last)
            async with asyncio.timeout(WATCH_S), aclosing(logbook.follow()) as results:
                async for length, last in results:
                    self._note("shown", logbook=name, length=length, last=last)
