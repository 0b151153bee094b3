"""`ServiceWorkload`: a service's own requests and invariant, for `make faults SERVICE= APP=`."""

import asyncio
import os
from abc import ABC, abstractmethod
from random import Random
from typing import ClassVar

import aiohttp

RETRY_S = 0.1


class ServiceWorkload(ABC):
    """Describes how to use a service and what must then be true. Subclass it, and implement `step` and `check`.

    Each run creates one instance without arguments, and sets `http` and `random` before it calls `setup`. Any exception
    from a method fails the run, so a step must handle failed requests as a real caller does.

    Attributes:
        callers: How many steps run concurrently.
        http: A session for requests to the service, with a timeout of five seconds.
        random: A generator with the run's seed.
    """

    callers: ClassVar[int] = 4
    http: aiohttp.ClientSession
    random: Random

    async def setup(self) -> None:  # noqa: B027 - optional
        """Prepare the run, before the first fault. By default, do nothing."""

    @abstractmethod
    async def step(self, number: int) -> None:
        """Make one request. This is called repeatedly during the faults, each time with a new `number`."""

    @abstractmethod
    async def check(self) -> None:
        """Assert the invariant. This is called once the faults have healed and all steps are over."""

    async def find_owner(self, shard: int) -> str:
        """Wait until the shard has an owner, according to an agent that only routes.

        Returns:
            The owner's address, as HOST:PORT. It may be out of date.

        Raises:
            IndexError: There is no such shard.
        """
        while True:
            try:
                async with self.http.get(f"{os.environ['CALLBOARD_AGENT']}/v1/owners") as response:
                    if response.status == 200 and (owner := (await response.json())["owners"][shard]):
                        return str(owner["address"])
            except aiohttp.ClientError, TimeoutError:
                pass  # the agent is starting, or has lost the replicas
            await asyncio.sleep(RETRY_S)
