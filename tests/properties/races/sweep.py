"""Disrupts each operation of a real adapter at each of its awaits.

Adapters use sockets and threads, so a `Gate` cannot hold them. Instead, a sweep counts how often an operation suspends.
At the chosen await it stalls the backend, starts the same operation for a second caller, and applies one disruption.
New awaits in the adapter are covered without any change here. Each trial requires that:

- both callers get a result or a documented error, and only a cancelled caller sees CancelledError;
- the backend has every acknowledged change, and none that was reported as rejected;
- all permits, locks and queue entries are released while the adapter is still open;
- every operation works again after the adapter's timers have fired.
"""

import asyncio
import types
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Generator
from contextlib import AsyncExitStack
from enum import StrEnum, auto
from functools import partial
from itertools import count
from typing import Any, ClassVar

from tests.support.leaks import wait_until_released
from tests.support.races.resources import track_resources
from tests.support.transports import Relay

SHORT_MS = 50
LONG_MS = 30_000
"""Only a hang reaches this timeout."""


class Disruption(StrEnum):
    """What happens while an operation waits."""

    CANCEL = auto()
    TIMEOUT = auto()
    DISCONNECT = auto()
    CLOSE = auto()


class Adapter(ABC):
    """An adapter and its backend. `open` starts each trial with a new instance of the adapter."""

    operations: ClassVar[tuple[str, ...]]
    """Names of async methods that take a timeout in milliseconds and check their own result."""
    errors: ClassVar[tuple[type[Exception], ...]]
    """The documented errors."""
    isolated: ClassVar[tuple[Disruption, ...]] = (Disruption.CANCEL, Disruption.TIMEOUT)
    """Disruptions that must not fail the second caller."""

    @abstractmethod
    async def open(self, stack: AsyncExitStack) -> None:
        """Create the adapter, and push the backend's cleanup on `stack`."""

    @abstractmethod
    async def close(self) -> None:
        """Close the adapter. Idempotent."""

    @abstractmethod
    def stall(self) -> None:
        """Make the backend stop responding."""

    @abstractmethod
    def resume(self) -> None:
        """Undo `stall`. Idempotent."""

    @abstractmethod
    def disconnect(self) -> None:
        """Break the connections to the backend."""

    async def check(self) -> None:  # noqa: B027 - optional
        """Check the backend's data after a disruption."""

    async def pass_timers(self) -> None:
        """Wait until the timeouts of earlier operations have expired."""
        await asyncio.sleep(1.5 * SHORT_MS / 1000)


class TcpAdapter(Adapter):
    """An adapter that reaches its backend through TCP proxies."""

    proxies: list[Relay]

    async def start_proxy(self, stack: AsyncExitStack, port: int) -> str:
        """Return an address that leads to `port`."""
        self.proxies = [Relay(port)]
        address = f"127.0.0.1:{await self.proxies[0].start()}"
        stack.push_async_callback(self.proxies[0].close)
        return address

    def stall(self) -> None:
        for proxy in self.proxies:
            proxy.passing.clear()

    def resume(self) -> None:
        for proxy in self.proxies:
            proxy.passing.set()

    def disconnect(self) -> None:
        for proxy in self.proxies:
            proxy.reset()


async def sweep(adapter: Adapter, disruption: Disruption) -> None:
    """Run one trial for each await of each operation. A failure names the trial in a note."""
    for name in adapter.operations:
        for position in count():
            try:
                reached = await _run_trial(adapter, name, position, disruption)
            except Exception as failure:
                failure.add_note(f"{disruption} at await {position} of {name}")
                raise
            if not reached:
                assert position, f"{name} never waits"
                break


async def _run_trial(adapter: Adapter, name: str, position: int, disruption: Disruption) -> bool:
    """Return whether the operation has an await at `position`."""
    operation, awaits, reached = getattr(adapter, name), count(), asyncio.Future[None]()

    def on_suspend() -> None:
        if next(awaits) == position:
            adapter.stall()
            reached.set_result(None)

    async def call() -> None:
        await _observe(operation(SHORT_MS if disruption is Disruption.TIMEOUT else LONG_MS), on_suspend)

    async with AsyncExitStack() as stack:
        list_held = stack.enter_context(track_resources())
        await adapter.open(stack)
        # An error from closing a broken adapter must not hide the trial's failure.
        stack.push_async_exit(lambda failed, *_: _close(adapter, ignore_errors=failed is not None))
        stack.callback(adapter.resume)
        if position == 0:
            adapter.stall()  # a worker thread could otherwise finish before its caller suspends
        first = asyncio.create_task(call())
        await asyncio.wait([first, reached], return_when=asyncio.FIRST_COMPLETED)
        if not reached.done():
            await _check_outcome(first, adapter.errors)
            return False
        second = asyncio.create_task(operation(LONG_MS))
        await asyncio.sleep(0)
        await _disrupt(adapter, disruption, first)
        await _check_outcome(first, adapter.errors)
        await _check_outcome(second, () if disruption in adapter.isolated else adapter.errors)
        await wait_until_released(list_held)
        if disruption is not Disruption.CLOSE:
            await adapter.pass_timers()
            await _reuse(adapter)
            await wait_until_released(list_held)
    return True


async def _close(adapter: Adapter, *, ignore_errors: bool) -> None:
    await asyncio.gather(adapter.close(), return_exceptions=ignore_errors)


@types.coroutine
def _observe(work: Coroutine[Any, Any, None], on_suspend: Callable[[], None]) -> Generator[Any]:
    """Await `work`, and call `on_suspend` whenever it yields to the event loop."""
    step: Callable[[], object] = partial(work.send, None)
    while True:
        try:
            awaited = step()
        except StopIteration:
            return
        on_suspend()
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001 - forwarded, as `await` does
            step = partial(work.throw, error)
        else:
            step = partial(work.send, None)


async def _disrupt(adapter: Adapter, disruption: Disruption, caller: asyncio.Task[None]) -> None:
    match disruption:
        case Disruption.CANCEL:
            caller.cancel()
        case Disruption.TIMEOUT:
            await adapter.pass_timers()
        case Disruption.DISCONNECT:
            adapter.disconnect()
        case Disruption.CLOSE:
            asyncio.get_running_loop().call_soon(adapter.resume)  # closing may wait for the backend
            await adapter.close()
    adapter.resume()


async def _check_outcome(caller: asyncio.Task[None], errors: tuple[type[Exception], ...]) -> None:
    await asyncio.wait([caller], timeout=LONG_MS / 2000)
    assert caller.done(), f"an operation hangs after {LONG_MS // 2} ms: {caller}"
    assert caller.cancelling() or not caller.cancelled(), f"{caller} got CancelledError without being cancelled"
    if not caller.cancelled() and not isinstance(caller.exception(), errors):
        caller.result()


async def _reuse(adapter: Adapter) -> None:
    """Run each operation until it succeeds: the adapter may still have to reconnect."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + LONG_MS / 1000
    for name in adapter.operations:
        while True:
            try:
                await adapter.check()
                await getattr(adapter, name)(LONG_MS)
                break
            except adapter.errors as error:
                if clock() > deadline:
                    raise AssertionError(f"{name} does not recover") from error
            await asyncio.sleep(0.02)
