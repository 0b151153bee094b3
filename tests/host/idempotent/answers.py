"""A workload that compares each answer of an idempotent method with the store.

Its callers crash, and send duplicates early and late, while others read and subscribe.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from datetime import timedelta

from callboard.host import Actor, ActorFailedError, CallError, method, persistent, scan_state
from callboard.testing import Workload

IDS = ("a", "b")


class DeclinedError(Exception):
    pass


class Log(Actor):
    idle_timeout_ms = 10_000  # shortens the grace, so that sweeps run among the calls
    tokens = persistent(list[int])

    @method(idempotent=timedelta(minutes=10))
    async def add(self, token: int, parity: int, wait_s: float) -> int:
        self.tokens.append(token)
        await asyncio.sleep(wait_s)
        if len(self.tokens) % 2 == parity:  # a later run could succeed
            raise DeclinedError(len(self.tokens))
        return len(self.tokens)

    @method(read_only=True)
    async def follow(self) -> AsyncGenerator[list[int], None]:
        while True:
            yield self.tokens
            await self.context.wait_for_change()

    @method(read_only=True)
    async def read(self) -> list[int]:
        return self.tokens


class Answers(Workload):
    actors = (Log,)
    settle_ms = 0

    async def setup(self) -> None:
        self.answers = defaultdict[tuple[str, int], set[tuple[str, int]]](set)
        """By actor and token: whether it was added or declined, and at which position."""
        self.seen: list[tuple[str, list[int]]] = []

    async def step(self, number: int) -> None:
        actor_id, random = self.random.choice(IDS), self.random
        if random.random() < 0.15:
            await self.watch(actor_id)
            return
        key = random.choice((None, f"{number:08}", f"{random.getrandbits(32):x}/{number}"))
        log = self.client.actor(Log, actor_id, idempotency_key=key)
        arguments = number, random.choice((0, 1, 2)), random.choice((0, 0, 0.1))

        async def call(after_s: float) -> None:
            await asyncio.sleep(after_s)
            try:
                answer = "added", await (self.retry(log.add, *arguments) if key else log.add(*arguments))
            except CallError as error:
                if isinstance(error, ActorFailedError) and isinstance(error.__cause__, DeclinedError):
                    answer = "declined", error.__cause__.args[0]
                elif key:
                    raise
                elif error.definite:
                    answer = "rejected", 0
                else:  # the faults have outlasted its timeout, or have hit two of its hosts
                    return
            self.answers[actor_id, number].add(answer)

        if key and random.random() < 0.3:
            with suppress(TimeoutError):  # the caller crashes, and its successor asks again
                await asyncio.wait_for(call(0), random.uniform(0, 0.1))
        await asyncio.gather(call(0), *([call(random.choice((0, 0.05, 2)))] if key and random.random() < 0.4 else []))

    async def watch(self, actor_id: str) -> None:
        log = self.client.actor(Log, actor_id)
        self.seen.append((actor_id, await self.retry(log.read)))
        with suppress(CallError, TimeoutError):
            async with asyncio.timeout(1), aclosing(log.follow()) as results:
                async for tokens in results:
                    self.seen.append((actor_id, tokens))

    async def check(self) -> None:
        scan = scan_state(self.store, self.namespace, Log, Log.tokens)
        stored = defaultdict(list, {actor_id: tokens async for actor_id, tokens in scan})
        for actor_id, tokens in stored.items():
            doubled = [token for token, count in Counter(tokens).items() if count > 1]
            assert not doubled, f"CallsApplyOnce: {actor_id} has {doubled} twice"
        for (actor_id, token), answers in self.answers.items():
            tokens, ((what, position), *others) = stored[actor_id], answers
            is_true = tokens[position - 1 : position] == [token] if what == "added" else token not in tokens
            assert is_true, f"AnswersAreTrue: {token} was {what} at {position}, but {actor_id} has {tokens}"
            assert not others, f"AnswersAreTrue: {token} has the answers {sorted(answers)}"
        for actor_id, tokens in self.seen:
            assert tokens == stored[actor_id][: len(tokens)], f"SeenIsStored: {actor_id} has shown {tokens}"
        assert {what for answers in self.answers.values() for what, _ in answers} >= {"added", "declined"}
