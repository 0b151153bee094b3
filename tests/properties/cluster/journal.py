"""The actor that `ClusterMachine` calls. Its methods can pause their host, or break its store, at chosen steps."""

import asyncio
from collections.abc import AsyncGenerator, Iterator
from contextlib import ExitStack, contextmanager

from callboard.host import Actor, method, persistent
from callboard.testing.virtual_time import call_outside, current_process
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.world import get_world
from harness.simulation.workloads.actors import RecordedTurn
from harness.workloads.base import PlannedError

CALL_GAP_MS, TURN_STEP_MS = 500, 100
STREAM_RESULTS = 6
PAUSE_MS = 3000
"""Longer than the lease and the failure timeout."""
STORE_FAULTS = {"slow": {"latency_ms": 3000}, "down": {"away": True}, "loses replies": {"loses_replies_percent": 100}}
"""The attributes of `StoreFaults` that each fault sets."""


def _get_host() -> HostProcess:
    host = current_process()
    assert isinstance(host, HostProcess)
    return host


@contextmanager
def _record_turn(actor: Actor, name: str, token: str) -> Iterator[RecordedTurn]:
    with ExitStack() as stack:
        _get_host().at_exit(stack.close)  # a turn that a crash ends must be recorded too
        yield stack.enter_context(RecordedTurn(actor, name, token=token))


class Journal(Actor):
    """A durable list, under the type name that the fault suite samples."""

    values = persistent(list[int])

    async def on_activate(self) -> None:
        if self.context.actor_id in (pausing := get_world().pausing):
            pausing.remove(self.context.actor_id)
            await pause_between_steps(PAUSE_MS)

    @method
    async def append(self, value: int, turn_ms: int, store_fault: str, token: str) -> None:
        host = _get_host()
        with _record_turn(self, "append", token) as turn:
            if turn_ms and value % 4:  # turns that no client starts then become due while this one runs
                await self.context.remind("meanwhile", due_ms=0)
                if self.sends_messages:
                    await self.context.send(Journal, self.context.actor_id).receive()
                await self.context.save_state()
            for _ in range(turn_ms // TURN_STEP_MS):
                await asyncio.sleep(TURN_STEP_MS / 1000)
                turn.mark_running()
            self.values.append(value)
        if store_fault:  # injected here, so that it meets this commit wherever and whenever the turn runs
            heal = get_world().break_store([host.node], **STORE_FAULTS[store_fault])
            call_outside(get_world().loop.call_later, CALL_GAP_MS / 1000, heal)

    @method(interleave=True)
    async def read_interleaved(self, turn_ms: int, token: str) -> list[int]:
        with _record_turn(self, "read_interleaved", token):
            await asyncio.sleep(turn_ms / 1000)
            return self.values

    async def on_reminder(self, name: str, payload: bytes) -> None:
        with _record_turn(self, "on_reminder", ""):
            await asyncio.sleep(TURN_STEP_MS / 1000)

    @method
    async def receive(self) -> None:
        with _record_turn(self, "receive", ""):
            await asyncio.sleep(TURN_STEP_MS / 1000)

    @method
    async def read(self, pause_ms: int, token: str) -> bool:
        """Return whether the host has its lease, without which no caller may get a result."""
        with _record_turn(self, "read", token):
            return await _wait_and_check_lease(pause_ms)

    @method
    async def fail(self, pause_ms: int, token: str) -> None:
        """An exception can reveal the state, just as a result can."""
        with _record_turn(self, "fail", token):
            raise PlannedError(await _wait_and_check_lease(pause_ms))

    @method
    async def stream(self, pause_ms: int, token: str) -> AsyncGenerator[bool]:
        with _record_turn(self, "stream", token):
            for number in range(STREAM_RESULTS):
                yield await _wait_and_check_lease(pause_ms * (number == 1))

    @method(interleave=True)
    async def subscribe(self, pause_ms: int, token: str) -> AsyncGenerator[bool]:
        with _record_turn(self, "subscribe", token):
            for number in range(STREAM_RESULTS):
                yield await _wait_and_check_lease(pause_ms * (number == 1))


async def _wait_and_check_lease(pause_ms: int) -> bool:
    await asyncio.sleep(CALL_GAP_MS / 1000)
    if pause_ms:
        await pause_between_steps(pause_ms)
    return not _get_host().lease_is_over()


async def pause_between_steps(pause_ms: int) -> None:
    """Pause the calling host. Its next step then runs before any timer can notice that the lease has expired."""
    host = _get_host()
    host.freeze()
    call_outside(get_world().loop.call_later, pause_ms / 1000, host.thaw)
    await asyncio.sleep(0)
