"""Runs an `owned` function once, and holds its key until it has ended.

A function that ignores cancellation ends its process, as Python cannot stop a task in any other way. Releasing the key
would run it twice, and keeping it would block the move forever.
"""

import asyncio
from contextlib import suppress

from callboard.host.actor.base import DeactivationReason
from callboard.host.actor.owned import OwnedFunction, OwnedKey
from callboard.host.common.limits import RuntimeLimits
from callboard.host.runtime.activations.activation import Activation
from callboard.host.runtime.activations.grants import GrantChecks
from callboard.host.runtime.owned.crashes import STABLE_MS, CrashBackoff
from callboard.host.runtime.turns.executor import TurnExecutor
from callboard.host.stores.base import ActorKey, StateStore
from callboard.system import System
from callboard.util.logs import get_logger
from callboard.util.permits import Permits

log = get_logger(__name__)

START_MS = 20
"""How long a function keeps its start permit, so that starts are paced even if the store responds immediately."""
CLEAR_TIMEOUT_MS = 1_000
"""How long the deletion of a start marker may delay a handoff."""
CLEAR_BACKGROUND_MS = 30_000
"""How much longer it continues in the background. A marker that stays counts as a crash."""


class FunctionRunner:
    """Starts and stops the `owned` functions of one host.

    Attributes:
        running: The task of each function that has not ended.
    """

    def __init__(
        self, *, system: System, store: StateStore, limits: RuntimeLimits, grants: GrantChecks, executor: TurnExecutor
    ) -> None:
        self._system = system
        self._limits = limits
        self._grants = grants
        self._executor = executor
        self._crashes = CrashBackoff(store, system, limits.reminders)
        self._starts = Permits("starts of owned keys", limits.owned_starts_max)
        self.running: dict[Activation, asyncio.Task[BaseException | None]] = {}
        self._clearing: dict[tuple[ActorKey, int], asyncio.Task[None]] = {}
        """The tasks that delete start markers, by key and fencing token."""

    async def run(self, activation: Activation, definition: OwnedFunction, *, has_waited: bool) -> int:
        """Run the function in the current turn, propagating its exceptions.

        Returns:
            The remaining crash backoff in milliseconds, if it prevented the start; otherwise 0.
        """
        await self._starts.acquire()
        try:
            if activation.closing is not None:
                return 0
            # The store cannot tell two runs with one token apart, so the last one would delete this one's marker.
            if clearing := self._clearing.get((activation.key, activation.grant.fence)):
                clearing.cancel()
                await asyncio.wait([clearing])
            if wait_ms := await self._crashes.record_start(
                activation.key, activation.grant.fence, has_waited=has_waited
            ):
                return wait_ms
        finally:
            activation.loop.call_later(START_MS / 1000, self._starts.release)
        task = self.running[activation] = activation.actor.context.start_task(self._call(activation, definition))
        task.add_done_callback(lambda _: self.running.pop(activation))
        await activation.actor.context.save_state()  # it stores nothing, but lets the task begin
        await self._hold(activation, task, definition.grace_ms)
        if not task.cancelled() and (error := task.result()) is not None:
            raise error
        return 0

    async def _call(self, activation: Activation, definition: OwnedFunction) -> BaseException | None:
        def is_held() -> bool:
            return self._grants.passes_lease_check(activation.grant, self._system.clock.now_ms()) and not ended

        ended = False
        try:
            if activation.closing is None and is_held():  # the store may have taken long
                await definition.function(OwnedKey(activation.actor.context, is_held))
        except asyncio.CancelledError as error:
            return error if activation.closing is None else None
        except (Exception, SystemExit) as error:  # noqa: BLE001  # in a task, SystemExit would stop the event loop
            return error
        finally:
            ended = True
        return None

    async def _hold(self, activation: Activation, task: asyncio.Task[BaseException | None], grace_ms: int) -> None:
        """Keep the turn open until the task ends, because ending the turn releases the key."""
        key, fence = activation.key, activation.grant.fence

        async def clear_marker() -> None:
            await asyncio.wait([task], timeout=STABLE_MS / 1000)
            # A function that was asked to leave may have returned before it reached the code that crashes.
            is_stable = not task.done() or (
                activation.closing is None and not task.cancelled() and task.result() is None
            )
            await self._crashes.record_survival(key, fence, is_stable=is_stable)

        leaving = asyncio.ensure_future(activation.wait_until_closing())
        clearing = self._clearing[key, fence] = asyncio.ensure_future(clear_marker())
        clearing.add_done_callback(lambda _: self._clearing.pop((key, fence)))
        try:
            try:
                await asyncio.wait([task, leaving], return_when=asyncio.FIRST_COMPLETED)
                await asyncio.wait([task], timeout=grace_ms / 1000)
            except asyncio.CancelledError:  # lease loss, the leave timeout or an operator: no grace period
                self._executor.begin_closing(activation, DeactivationReason.REQUESTED)
            await self._stop(activation, task)
            await asyncio.wait([clearing], timeout=CLEAR_TIMEOUT_MS / 1000)
        finally:
            leaving.cancel()
            timer = activation.loop.call_later(CLEAR_BACKGROUND_MS / 1000, clearing.cancel)
            clearing.add_done_callback(lambda _: timer.cancel())

    async def _stop(self, activation: Activation, task: asyncio.Task[BaseException | None]) -> None:
        """Cancel the task and wait for it, even if the turn is cancelled again."""
        if not activation.closed.is_set():  # removal has cancelled the task, which may be cleaning up by now
            task.cancel()
        timer = activation.loop.call_later(self._limits.owned_cancel_ms / 1000, self.abort_if_running, activation)
        try:
            while not task.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([task])
        finally:
            timer.cancel()

    def abort_if_running(self, activation: Activation) -> None:
        """Exit the process if the function still runs: nothing else can stop it before the next owner starts."""
        if activation in self.running and not self.running[activation].done():
            log.error("owned function ignored cancellation; exiting without releasing its key", key=activation.name)
            self._system.abort_process()

    async def wait_for_markers(self) -> None:
        """Wait until no start marker is being deleted. The executor does not wait for turns whose grant has ended."""
        if self._clearing:
            _, late = await asyncio.wait(self._clearing.values(), timeout=CLEAR_TIMEOUT_MS / 1000)
            for task in late:
                task.cancel()
            await asyncio.gather(*late, return_exceptions=True)

    async def close(self) -> None:
        """Cancel all functions, and wait until they end or the lease expires. The lease is no longer renewed."""
        for activation in self.running:
            activation.turns.cancel()
        if self.running:
            timeout_ms = self._grants.lease_remaining_ms() or self._limits.owned_cancel_ms
            await asyncio.wait(self.running.values(), timeout=timeout_ms / 1000)
        for activation in self.running:
            self.abort_if_running(activation)
