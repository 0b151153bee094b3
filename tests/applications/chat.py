"""A chat with an AI model.

A reminder generates each answer, and readers only stream it. The answer therefore continues if its reader disconnects
or its host crashes.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from callboard.host import Actor, method, persistent

WORDS = 10


async def model(prefix: list[str]) -> AsyncIterator[str]:
    """Continue an answer. Like a real model, this stub is slow and returns different words each time."""
    for _ in range(WORDS - len(prefix)):
        await asyncio.sleep(0.1)
        yield secrets.token_hex(4)


@dataclass
class Exchange:
    """A question and its answer so far. `over` is true once the answer is complete or was stopped."""

    question: str = ""
    words: list[str] = field(default_factory=list)
    over: bool = False


class Chat(Actor):
    """One conversation, which answers one question after the other."""

    exchanges = persistent(list[Exchange])

    async def on_activate(self) -> None:
        self.news = asyncio.Condition()

    @method
    async def ask(self, question: str) -> int:
        """Start an answer, and return its number."""
        number = len(self.exchanges)
        await self.context.remind(str(number), due_ms=0)
        self.exchanges.append(Exchange(question))
        return number

    async def on_reminder(self, name: str, payload: bytes) -> None:
        """Generate an answer. Each word is saved before a reader receives it, so another host can resume there."""
        number = int(name)
        if number >= len(self.exchanges):  # the question was not saved
            return
        async for word in model(self.exchanges[number].words):
            if self.exchanges[number].over:
                return
            self.exchanges[number].words.append(word)
            await self.wake_readers()
        await self.stop(number)

    @method(interleave=True)
    async def stop(self, number: int) -> list[str]:
        """Stop an answer, and return its words."""
        self.exchanges[number].over = True
        await self.wake_readers()
        return self.exchanges[number].words

    @method(interleave=True)
    async def follow(self, number: int, known: int) -> AsyncIterator[str]:
        """Stream an answer, skipping the first `known` words."""
        while True:
            async with self.news:
                while len(self.exchanges[number].words) <= known:
                    if self.exchanges[number].over:
                        return
                    await self.news.wait()
            yield self.exchanges[number].words[known]
            known += 1

    @method(interleave=True)
    async def history(self) -> list[Exchange]:
        return self.exchanges

    async def wake_readers(self) -> None:
        async with self.news:
            self.news.notify_all()
