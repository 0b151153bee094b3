"""Asks every process of a sharded service for every shard, whether it owns the shard or not.

`GET /probe/SHARD` must return status 200 and the fence if the process may serve the shard now. Any other status is
a refusal. With `?hold_ms=N`, the process works on the request for N ms before it replies.

As soon as one process acknowledges a higher fence, the others are asked for that shard. This finds a former owner that
serves only a little too long, and one that is frozen has a probe waiting when it wakes.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import groupby
from random import Random
from typing import Any

import aiohttp
from attrs import Factory, define, field

from callboard.util.text import escape_unprintable
from harness.checkers.history import Recorder
from harness.checkers.processes import MS
from harness.checkers.shards import ACK, SERVED, UNFENCED
from harness.cluster.processes import Process, wait_until

WATCHED_MAX = 32
"""So many shards are probed throughout. The others are probed once, after the heal."""
HOLD_MS_MAX = 9000
TIMEOUT_S = 10.0
"""It outlasts every slow probe, and a freeze."""
HOLD_MS = 800
"""The duration of a slow probe. It exceeds a handoff, and is well below what remains of a lease."""
SWEEP_S_PER_SHARD = 0.01
FENCE = re.compile(rb"\s*(\d{1,20})\s*")

type Tasks = list[asyncio.Future[Any]]


class UnservedError(Exception):
    """A shard was not served in time, or a service served no shard. The history has the details."""


@define(eq=False)
class Prober:
    """Probes the services, and records what they acknowledge.

    Attributes:
        addresses: The address of each service, by the process whose restart is a restart of that service.
        period_s: The mean pause between two probes of one shard at one service.
    """

    addresses: Mapping[Process, str]
    shards: int
    recorder: Recorder
    random: Random
    period_s: float = 0.25
    _session: aiohttp.ClientSession = field(init=False)
    _watched: list[int] = field(init=False)
    _tasks: Tasks = field(init=False)
    _fences: dict[int, int] = Factory(dict)
    """The highest fence that has been acknowledged for each shard."""
    _served_ns: dict[int | Process, int] = Factory(dict)
    """When the last acknowledged probe of each shard and of each service was sent."""
    _refusals: dict[Process, str] = Factory(dict)
    _unfenced: set[Process] = Factory(set)
    """The services that have answered with status 200, but without a fence."""
    _starts: dict[Process, list[int]] = Factory(dict)

    @asynccontextmanager
    async def keep_probing(self) -> AsyncIterator[None]:
        """Probe during the block. The other methods work only within it."""
        self._watched = self.random.sample(range(self.shards), min(self.shards, WATCHED_MAX))
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_S)
        async with (
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=timeout) as self._session,
            cancel_on_exit() as self._tasks,
        ):
            self._start_probes(self._tasks, 0)
            yield

    @asynccontextmanager
    async def send_slow_probes(self) -> AsyncIterator[None]:
        """Keep a long request running on each shard during the block. No process may be frozen meanwhile."""
        async with cancel_on_exit() as tasks:
            self._start_probes(tasks, HOLD_MS)
            await asyncio.sleep(HOLD_MS / 1000)  # until all have begun
            yield

    async def find_shard(self, service: Process) -> int | None:
        """Return a watched shard that the service serves now, if there is one."""
        for shard in self._watched:
            if await self.probe(service, shard):
                return shard
        return None

    def has_served(self, served: int | Process, since_ns: int) -> bool:
        """Return whether a probe of this shard or service was sent after `since_ns`, and acknowledged."""
        return self._served_ns.get(served, 0) > since_ns

    async def wait_served(self, deadline_s: float, *, is_last: bool = False) -> None:
        """Wait until each service has served, and each watched shard; with `is_last`, each other shard too.

        Raises:
            UnservedError: They have not done so within `deadline_s`, a service has exited, or the first answers
                with status 200 had no fence.
        """
        since_ns, shards = time.monotonic_ns(), range(self.shards) if is_last else self._watched

        def list_unserved[Served: int | Process](candidates: Iterable[Served]) -> list[Served]:
            return [each for each in candidates if not self.has_served(each, since_ns)]

        async def is_decided() -> bool:
            if self._unfenced and not self._served_ns:  # waiting would only bury the cause under later refusals
                raise UnservedError("the service answered a probe with status 200, but without a fence")
            for shard in set(list_unserved(shards)).difference(self._watched):
                await asyncio.gather(*(self.probe(service, shard) for service in self.addresses))
            return not all(each.alive for each in services) or all(self.has_served(each, since_ns) for each in expected)

        services = list(self.addresses)
        expected: list[int | Process] = [*shards, *services]
        with suppress(TimeoutError):
            async with asyncio.timeout(deadline_s + SWEEP_S_PER_SHARD * (len(shards) - len(self._watched))):
                await wait_until(is_decided, deadline_s=float("inf"), what="the probes")
        problems = [line for each in list_unserved(services) for line in self._explain(each, deadline_s)]
        if unserved := sorted(list_unserved(shards)):
            problems.append(f"nobody served {len(unserved)} of {len(shards)} shards, such as shard {unserved[0]}")
        self.recorder.note(SERVED, shards=len(shards), problems=problems, is_last=is_last)
        if problems:
            raise UnservedError(problems[0])

    def _explain(self, service: Process, deadline_s: float) -> list[str]:
        if not service.alive:
            text = f"{service.name} exited with status {service.exit_code}"
        elif all(each.alive for each in self.addresses):
            text = (
                f"{service.name} served no shard for {deadline_s:g} s; its last answer: {self._refusals.get(service)}"
            )
        else:
            return []  # the wait has ended early, because another service has exited
        lines = [line for line, _ in groupby(service.log_tail().splitlines())]  # a failing poll repeats its message
        return [text, *map(escape_unprintable, lines[-3:])]

    def _start_probes(self, tasks: Tasks, hold_ms: int) -> None:
        async def repeat(service: Process, shard: int) -> None:
            await asyncio.sleep(self.random.random() * hold_ms / 1000)  # or all slow probes would end together
            while True:
                await self.probe(service, shard, hold_ms)
                await asyncio.sleep(self.random.uniform(0.5, 1.5) * self.period_s)

        tasks += [asyncio.ensure_future(repeat(each, shard)) for each in self.addresses for shard in self._watched]

    async def probe(self, service: Process, shard: int, hold_ms: int = 0) -> bool:
        """Send one probe, on which the service is to work for `hold_ms`. Return whether it was acknowledged."""
        url = f"http://{self.addresses[service]}/probe/{shard}" + (f"?hold_ms={hold_ms}" if hold_ms else "")
        sent_ns = time.monotonic_ns()
        try:
            async with self._session.get(url, allow_redirects=False) as response:
                body = await response.read()
        except aiohttp.ClientConnectorError:
            address = self.addresses[service]
            self._refusals[service] = f"none, because it does not listen on 127.0.0.1:$PORT, which is {address}"
            return False
        except (aiohttp.ClientError, TimeoutError) as error:
            self._refusals[service] = f"none ({str(error) or 'timeout'})"
            return False
        if response.status != 200 or not (fence := FENCE.fullmatch(body)):
            text, has_served = body[:80].decode(errors="replace").strip(), response.status == 200
            self._refusals[service] = f"{response.status} {text!r}" + ", which is not a fence" * has_served
            # A kill can cut off a body that has no Content-Length.
            if has_served and service.exit_code is None and service not in self._unfenced:
                self._unfenced.add(service)
                self.recorder.note(UNFENCED, shard=shard, service=service.name, body=text)
            return False
        if service.started_ns not in (starts := self._starts.setdefault(service, [])):
            starts.append(service.started_ns)
        for each in (shard, service):
            self._served_ns[each] = max(sent_ns, self._served_ns.get(each, 0))
        held_ms = hold_ms if time.monotonic_ns() - sent_ns >= hold_ms * MS else 0  # a service may ignore the parameter
        process = f"{service.name}/{len(starts)}"
        self.recorder.note(ACK, shard=shard, fence=int(fence[1]), process=process, sent_ns=sent_ns, held_ms=held_ms)
        if int(fence[1]) > self._fences.setdefault(shard, int(fence[1])):
            self._fences[shard] = int(fence[1])
            others = (each for each in self.addresses if each is not service)
            self._tasks += [asyncio.ensure_future(self.probe(each, shard)) for each in others]
        return True


@asynccontextmanager
async def cancel_on_exit() -> AsyncIterator[Tasks]:
    """Yield a list for tasks, which end with the block. Unlike a TaskGroup, a nemesis can hold it across its yields."""
    tasks: Tasks = []
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        for error in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(error, Exception):
                raise error
