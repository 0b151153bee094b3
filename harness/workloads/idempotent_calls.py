"""Idempotent appends to logbooks. Callers crash and repeat each other's calls, while others read and subscribe."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, suppress
from datetime import timedelta

from attrs import frozen

from callboard.core.state.versions import Policy
from callboard.host import Actor, ActorFailedError, CallError, method, persistent, scan_state
from harness.checkers.history import History
from harness.checkers.violation import PropertyViolation
from harness.workloads.base import RecordedWorkload, Suite

ANSWERS = ("added", "declined", "rejected")
"""How a call can end with a claim about the store."""
TIMEOUT_MS = 10_000
DECLINING_SHARE = 0.2
"""Of the appends. Half of them raise."""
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


class PipelinedLogbook(Logbook):
    """A logbook whose calls and receipts share commits."""

    pipeline_turns = True


LOGBOOKS = {"a": Logbook, "b": Logbook, "c": PipelinedLogbook, "d": PipelinedLogbook}


@frozen
class _Append:
    logbook: str
    key: str | None
    token: int
    declined_parity: int | None
    hold_ms: int


class IdempotentCalls(RecordedWorkload):
    """Checks `CallsApplyOnce` and `AnswersAreTrue`, by comparing each answer with the store."""

    name = "idempotent_calls"
    meaning = "each key applies once, as its one answer says"
    actors = (Logbook, PipelinedLogbook)
    think_factor = 2
    required_counts = ("added", "stored")

    def __init__(self, suite: Suite | None = None) -> None:
        super().__init__(suite)
        # The appends with a caller's key. They outlive their callers, like a durable queue, so any may repeat one.
        self._unanswered: dict[int, _Append] = {}
        self._answered: list[_Append] = []
        self._declined: list[_Append] = []

    async def step(self, number: int) -> None:
        """Subscribe for a moment, repeat an append, or make a new one."""
        random = self.random
        choice = random.random()
        if choice < 0.15:
            await self._watch(random.choice(list(LOGBOOKS)))
        elif choice < 0.35 and self._unanswered:  # its caller has crashed or given up, or is still waiting
            await self._call(random.choice(list(self._unanswered.values())))
        elif choice < 0.45 and self._answered:
            await self._call(random.choice(self._answered))
        else:
            append = self._draw(number)
            with suppress(TimeoutError):  # the caller crashes
                async with asyncio.timeout(random.uniform(0, 0.05) if append.key and random.random() < 0.25 else None):
                    await self._call(append)

    def _draw(self, token: int) -> _Append:
        random = self.random
        key = random.choice((None, f"z{token:08}", f"{random.getrandbits(32):x}/{token}"))  # ascending keys save a read
        parity = random.randrange(2) if random.random() < DECLINING_SHARE else None
        append = _Append(random.choice(list(LOGBOOKS)), key, token, parity, random.choice((0, 0, 20, 200)))
        if key:
            self._unanswered[token] = append
        return append

    async def _call(self, append: _Append) -> None:
        """Make one call, and write a note `answer`."""
        kind = LOGBOOKS[append.logbook]
        logbook = self.client.actor(kind, append.logbook, idempotency_key=append.key, timeout_ms=TIMEOUT_MS)
        what, position, text = "abandoned", 0, ""
        try:
            what, position = "added", await logbook.add(append.token, append.declined_parity, append.hold_ms)
        except CallError as error:
            if isinstance(error, ActorFailedError) and isinstance(error.__cause__, PlannedError):
                what, position = "declined", error.__cause__.position
            else:  # a definite error says nothing about other calls with the same key
                what, text = "rejected" if error.definite and not append.key else "unknown", str(error)[:200]
        finally:
            self.note("answer", logbook=append.logbook, token=append.token, what=what, position=position, error=text)
        if position and append.token in self._unanswered:
            self._answered.append(self._unanswered.pop(append.token))
            if what == "declined":
                self._declined.append(append)

    async def _watch(self, name: str) -> None:
        """Write a note `shown` for a read, and for each result of a subscription."""
        logbook = self.client.actor(LOGBOOKS[name], name, timeout_ms=TIMEOUT_MS)
        with suppress(CallError, TimeoutError):
            length, last = await logbook.read_last()
            self.note("shown", logbook=name, length=length, last=last)
            async with asyncio.timeout(WATCH_S), aclosing(logbook.follow()) as results:
                async for length, last in results:
                    self.note("shown", logbook=name, length=length, last=last)

    async def finish(self) -> None:
        """Get the missing answers, and record the store's lists."""
        for append in list(self._declined):
            await self._call(append)
        for _ in range(LAST_ATTEMPTS):
            await asyncio.gather(*map(self._call, list(self._unanswered.values())))
        scans = [scan_state(self.store, self.namespace, kind, kind.tokens) for kind in self.actors]
        stored = {name: tokens for scan in scans async for name, tokens in scan}
        self.note("logbooks", stored=stored, unanswered=list(self._unanswered))

    @staticmethod
    def count(history: History) -> dict[str, int]:
        """Count the calls by how they ended, those that repeated an earlier one, and what readers were shown."""
        calls = [note.fields for note in history.iter_notes("answer")]
        endings = Counter(call["what"] for call in calls)
        return {
            **{what: endings[what] for what in (*ANSWERS, "unknown", "abandoned")},
            "repeated": len(calls) - len({call["token"] for call in calls}),
            "shown": sum(1 for _ in history.iter_notes("shown")),
            "stored": sum(
                len(each) for note in history.iter_notes("logbooks") for each in note.fields["stored"].values()
            ),
        }

    @staticmethod
    def find_violations(history: History, _policy: Policy) -> Iterator[PropertyViolation]:
        """Yield each call that was doubled, lost or misreported."""
        for note in history.iter_notes("logbooks"):
            yield from _compare(history, **note.fields)


def _compare(history: History, stored: dict[str, list[int]], unanswered: list[int]) -> Iterator[PropertyViolation]:
    positions = defaultdict[tuple[str, int], list[int]](list)
    for name, tokens in stored.items():
        for position, token in enumerate(tokens, 1):
            positions[name, token].append(position)
    for (name, token), found in positions.items():
        if len(found) > 1:
            yield PropertyViolation("CallsApplyOnce", f"token {token} is doubled: logbook {name} has it at {found}")
    first: dict[int, str] = {}
    for call in (note.fields for note in history.iter_notes("answer") if note.fields["what"] in ANSWERS):
        token, answer = call["token"], "{what} at position {position}".format_map(call)
        found = positions[call["logbook"], token]
        if found != ([call["position"]] if call["what"] == "added" else []):
            text = f"logbook {call['logbook']} {f'has it at {found}' if found else 'has lost it'}"
            yield PropertyViolation("AnswersAreTrue", f"token {token} was {answer}, but {text}")
        elif first.setdefault(token, answer) != answer:
            yield PropertyViolation("AnswersAreTrue", f"token {token} was {first[token]}, and then {answer}")
    for shown in (note.fields for note in history.iter_notes("shown")):
        if any(shown["length"] not in positions[shown["logbook"], token] for token in shown["last"]):
            text = "logbook {logbook} has shown {last} at position {length}, which is not stored"
            yield PropertyViolation("SeenIsStored", text.format_map(shown))
    for token in unanswered:
        yield PropertyViolation("EventuallyServed", f"token {token} gets no answer, although the faults have ended")
