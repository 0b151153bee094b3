"""What disturbs the pipelined actor: a store that reorders and fails, repeats and slow admission."""

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from unittest.mock import patch

from callboard.host import CallError, Commit, MessageLimitError, StateStore, StoreError, StoreUnavailableError
from callboard.host.runtime.messages.delivery import MessageDelivery
from callboard.host.runtime.messages.pairs import Pair
from callboard.host.runtime.turns.runner import TurnRunner
from callboard.host.stores.rows.messages import Message
from tests.properties.pipeline.actors import Hot, Run


class FaultyStore:
    """Delays each access in both directions, so that they overtake each other, and fails some."""

    def __init__(self, store: StateStore, run: Run) -> None:
        self._store, self._run, self._random = store, run, run.random
        self.failure_rate = self.limit_rate = 0.0
        self.late: list[asyncio.Future[None]] = []
        self.stored_length = 0
        """How many methods of `Hot` have taken effect in the store."""

    async def _travel(self) -> None:
        await asyncio.sleep(self._random.random() * (0.03 if self._random.random() < 0.04 else 0.003))

    async def _apply(self, commit: Commit) -> int:
        version = await self._store.commit(commit)
        if commit.key.actor_type == "Hot" and commit.value is not None:
            self._run.counts["commits with several messages"] += len(commit.delivered) > 1
            self.stored_length = max(self.stored_length, len(vars(Hot)["book"].decode(commit.value).log))
        return version

    async def _apply_late(self, commit: Commit) -> None:
        await asyncio.sleep(self._random.random() * 0.03)
        with suppress(StoreError):
            await self._apply(commit)

    async def commit(self, commit: Commit) -> int:
        await self._travel()
        if self._random.random() >= self.failure_rate:
            if self._random.random() < self.limit_rate:
                self._run.counts["limits"] += 1
                raise MessageLimitError("injected")
            version = await self._apply(commit)
            await self._travel()
            return version
        self._run.counts["failed commits"] += 1
        fault = self._random.choice(["lost", "unanswered", "late"])
        if fault == "late":
            self.late.append(asyncio.ensure_future(self._apply_late(commit)))
        elif fault == "unanswered":
            await self._apply(commit)
        await self._travel()
        raise StoreUnavailableError(fault)

    def __getattr__(self, name: str) -> Any:
        if not callable(operation := getattr(self._store, name)):
            return operation

        async def access(*arguments: Any, **named: Any) -> Any:
            await self._travel()
            result = await operation(*arguments, **named)
            await self._travel()
            if self._random.random() < self.failure_rate / 4:
                raise StoreUnavailableError("unanswered")
            return result

        return access


@contextmanager
def disturb(run: Run) -> Iterator[None]:
    """Repeat the calls of messages, and delay admission."""
    random, call, admit = run.random, MessageDelivery._call, TurnRunner._admit
    repeat_rate, delay_rate = random.choice([0, 0.1, 0.4]), random.choice([0, 0.3])

    async def repeat(delivery: MessageDelivery, message: Message, arguments: bytes) -> None:
        await asyncio.sleep(random.choice([0, 0, 0.002, 0.01, 0.1]))
        run.counts["repeated messages"] += 1
        with suppress(CallError):
            await delivery._invoker.invoke(message.actor_type, message.actor_id, message.method, arguments, {}, None)

    def call_twice(self: MessageDelivery, pair: Pair, message: Message, arguments: bytes, **named: Any) -> Any:
        if random.random() < repeat_rate:
            self._start(repeat(self, message, arguments))
        return call(self, pair, message, arguments, **named)

    def admit_late(self: TurnRunner, *arguments: Any) -> Awaitable[None] | None:
        return admit(self, *arguments) or (asyncio.sleep(0.003) if random.random() < delay_rate else None)

    with patch.object(MessageDelivery, "_call", call_twice), patch.object(TurnRunner, "_admit", admit_late):
        yield
