"""A simulated service that holds shards through an agent, and the unreliable link between the two."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from random import Random

from attrs import define, field, frozen

from callboard.agent.contract import Poll, Reply
from callboard.testing.virtual_time import Process, call_outside

LATENCY_S = 0.0002
POLL_TIMEOUT_S = 3.0
RETRY_S = 0.2
LOST_SHARE, LATE_SHARE, REPEATED_SHARE = 0.15, 0.25, 0.6
"""While a link is lossy: the messages that are lost, those that are late, and the polls that an earlier one follows."""
LATE_MEAN_S = 0.4


@frozen(eq=False)
class SentPoll:
    """A poll on its way. The link may deliver it several times."""

    sender: ServiceProcess
    poll: Poll


@define(eq=False)
class Link:
    """Carries the polls of one machine's services, and their replies.

    Attributes:
        deliver: Passes a poll to the agent. The callback gets the reply, or None after an error. The result, if any, is
            the task that answers.
        lossy: The number of faults that lose, delay and repeat messages.
        broken: The number of faults that lose all messages.
        effects: How many messages the faults have affected.
    """

    random: Random
    deliver: Callable[[SentPoll, Callable[[Reply | None], None]], asyncio.Task[None] | None]
    lossy: int = 0
    broken: int = 0
    effects: int = 0
    _sent: list[SentPoll] = field(init=False, factory=list)

    async def exchange(self, sent: SentPoll) -> Reply | None:
        """Send a poll, and return its reply. Return None after an error or a timeout."""
        answer: asyncio.Future[Reply | None] = asyncio.get_running_loop().create_future()
        handlers: list[asyncio.Task[None] | None] = []

        def receive(reply: Reply | None) -> None:
            if not answer.done():
                answer.set_result(reply)

        self._carry(lambda: handlers.append(self.deliver(sent, lambda reply: self._carry(lambda: receive(reply)))))
        self._sent.append(sent)
        if self.lossy and self.random.random() < REPEATED_SHARE:
            earlier = self.random.choice(self._sent)
            self._carry(lambda: self.deliver(earlier, lambda _: None))
        with suppress(TimeoutError):
            async with asyncio.timeout(self.random.uniform(0, POLL_TIMEOUT_S / 2) if self.lossy else POLL_TIMEOUT_S):
                return await answer
        if self.random.random() < 0.5:  # the agent may or may not notice that the connection is closed
            for handler in filter(None, handlers):
                handler.cancel()
        return None

    def _carry(self, arrive: Callable[[], object]) -> None:
        """Call `arrive` later, or never. A message outlives its sender."""
        chance = 0 if self.broken else self.random.random() if self.lossy else 1
        is_late = chance < LOST_SHARE + LATE_SHARE
        self.effects += is_late
        if chance >= LOST_SHARE:
            delay_s = self.random.expovariate(1 / LATE_MEAN_S) if is_late else LATENCY_S
            call_outside(asyncio.get_running_loop().call_later, delay_s, arrive)


class ServiceProcess(Process):
    """A process of the service. It follows the agent's contract, and takes every liberty that this allows.

    Args:
        name: Unique in the run.
        clock_rate: Relative clock speed.
        link: Leads to its agent.
        parent: The agent of which it is a descendant, if any.
        wind_down_ms: For how long it would like to keep serving a shard that is being released.
    """

    def __init__(self, name: str, *, clock_rate: float, link: Link, parent: Process | None, wind_down_ms: int) -> None:
        super().__init__(name, clock_rate=clock_rate)
        self.parent = parent
        self.fences: dict[int, int] = {}
        """The fence of each shard that it holds."""
        self.deadline_ms = 0
        self.is_leaving = False
        self.unhealthy = ""
        self._link = link
        self._wind_down_ms = wind_down_ms
        self._token = ""
        self._finished_ms: dict[int, int] = {}
        """When it will have finished with each shard that it winds down."""

    def now_ms(self) -> int:
        """Read this process's clock, from any process."""
        return self.call(self._loop.now_ms)

    def list_served(self) -> Mapping[int, int]:
        """Return the fence of each shard for which a request would pass its check now, or as soon as it is thawed."""
        return self.fences if self.alive and self.now_ms() < self.deadline_ms else {}

    async def run(self, on_reply_taken: Callable[[ServiceProcess], None]) -> None:
        """Poll until the service has left."""
        while True:
            sent_ms = self.now_ms()
            if (reply := await self._link.exchange(self.build_poll())) is None:
                await asyncio.sleep(RETRY_S)
                continue
            self.take(reply, sent_ms)
            self.drop_finished()
            on_reply_taken(self)
            if reply.left:
                return

    # @spec: tla/agent/LentLease.tla::SendPoll
    def build_poll(self) -> SentPoll:
        """Return the next poll."""
        return SentPoll(self, Poll(self._token, frozenset(self.fences), self.is_leaving, self.unhealthy))

    # @spec: tla/agent/LentLease.tla::RecvReply
    def take(self, reply: Reply, sent_ms: int) -> None:
        """Adopt a reply. A shard that is being released keeps its fence, which the service does not compare."""
        kept = {shard: fence for shard, fence in self.fences.items() if shard in reply.offer.release}
        finished_ms = self.now_ms() + self._wind_down_ms
        self._finished_ms = {shard: self._finished_ms.get(shard, finished_ms) for shard in kept}
        self._token, self.fences, self.deadline_ms = (
            reply.token,
            {**kept, **reply.offer.shards},
            sent_ms + reply.valid_ms,
        )

    # @spec: tla/agent/LentLease.tla::Drop
    def drop_finished(self) -> None:
        """Drop the shards that it has wound down."""
        for shard, finished_ms in self._finished_ms.items():
            if finished_ms <= self.now_ms():
                del self.fences[shard]
