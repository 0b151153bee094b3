"""Serves a `ServerCallStream` with a coroutine function instead of actors."""

import asyncio
from collections.abc import Awaitable, Callable

from callboard.host.common.errors import CallError
from callboard.host.common.invocation import encode_failure
from callboard.host.common.results import Sink
from callboard.host.serving.stream import ServedCall
from callboard.protos.generated.actors_pb2 import Failure, InvokeRequest


class TaskHandler:
    """A `CallHandler` that runs `reply` in a task for each call."""

    def __init__(self, reply: Callable[[InvokeRequest, Sink | None], Awaitable[bytes]]) -> None:
        self._reply = reply

    def begin_message(self) -> None:
        pass

    def start(self, call: ServedCall) -> asyncio.Task[None]:
        return asyncio.create_task(self._run(call))

    def abandon(self, handle: asyncio.Task[None]) -> None:
        handle.cancel()

    def describe(self, request: InvokeRequest, error: Exception) -> Failure:
        assert isinstance(error, CallError)
        return encode_failure(error)

    async def _run(self, call: ServedCall) -> None:
        try:
            call.succeed(await self._reply(call.request, call.results))
        except CallError as error:
            call.fail(error)
