"""The actors that every simulated run calls. Their turns overrun, resist cancellation and call each other."""

import asyncio
import json
from contextlib import suppress
from types import TracebackType
from typing import ClassVar, Self, cast

from callboard.host import Actor, CallError, DeactivationReason, method
from callboard.host.runtime.context.context import ActivationContext
from callboard.testing.virtual_time import current_process
from harness.simulation.environment.hosts import HostProcess
from harness.workloads.base import PlannedError


def _get_process() -> HostProcess:
    process = current_process()
    assert isinstance(process, HostProcess)
    return process


class RecordedTurn:
    """Context manager that records the part of a turn covered by a valid grant.

    Args:
        actor: The running actor.
        what: The method or hook name.
        token: Identifies the client operation.
        chain: Identifies a reentrant call chain, whose turns may overlap.
    """

    def __init__(self, actor: Actor, what: str, *, token: str = "", chain: str = "") -> None:
        self._process = process = _get_process()
        self._actor = f"{actor.context.actor_type}/{actor.context.actor_id}"
        self._fence = actor.context.fence
        self._grant = cast("ActivationContext", actor.context)._activation.grant  # noqa: SLF001 - not public
        self._incarnation = process.incarnation
        self._fields = {"method": what, "token": token, "chain": chain}
        self._begun_ns = self._ended_ns = process.recorder.now_ns()

    def __enter__(self) -> Self:
        if not self._process.grant_holds(self._grant):
            text = f"{self._process.name} starts a turn of {self._actor} after losing the slot"
            self._process.world.report_violation("TurnsInsideGrants", text)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.mark_running()
        self._process.recorder.note(
            "turn",
            actor=self._actor,
            host=self._process.host.name,
            incarnation=self._incarnation,
            fence=self._fence,
            begun_ns=self._begun_ns,
            ended_ns=self._ended_ns,
            **self._fields,
        )

    def mark_running(self) -> None:
        """Extend the recorded turn to now, if the grant is still valid."""
        if self._process.grant_holds(self._grant):
            self._ended_ns = self._process.recorder.now_ns()


async def _work(turn: RecordedTurn, hold_ms: int, resists: bool) -> None:
    """Sleep for `hold_ms`, ignoring cancellation if `resists` is set."""
    loop = asyncio.get_running_loop()
    until_s = loop.time() + hold_ms / 1000
    while (left_s := until_s - loop.time()) > 0:
        try:
            await asyncio.sleep(left_s)
        except asyncio.CancelledError:
            if not resists:
                raise
        turn.mark_running()


class Ledger(Actor):
    """Keeps a list in the state store."""

    idle_timeout_ms = 4000
    values: list[int]

    async def on_activate(self) -> None:
        """Load the list."""
        with RecordedTurn(self, "on_activate"):
            self.values = json.loads(await self.context.load_bytes() or b"[]")

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        """Simulate a brief cleanup."""
        with RecordedTurn(self, f"on_deactivate: {reason}") as turn:
            await _work(turn, 5, resists=False)

    @method
    async def append(self, value: int, token: str, hold_ms: int, ending: str) -> list[int]:
        """Append and return the list. `ending` can be "raises" (after the save) or "resists" (cancellation)."""
        with RecordedTurn(self, "append", token=token) as turn:
            await _work(turn, hold_ms, ending == "resists")
            values = [*self.values, value]
            await self.context.save_bytes(json.dumps(values).encode())
            turn.mark_running()
            self.values = values
            if ending == "raises":
                raise PlannedError(token)
            return values

    @method
    async def read(self, token: str) -> list[int]:
        """Return the stored list."""
        with RecordedTurn(self, "read", token=token):
            return self.values


class Notebook(Actor):
    """Buffers changes in memory, and saves them occasionally and on deactivation."""

    idle_timeout_ms: ClassVar[int] = 2000
    mailbox_max: ClassVar[int] = 3
    pages: dict[str, int]
    """One write counter per activation."""

    async def on_activate(self) -> None:
        """Load the pages, failing at random 10% of the time."""
        with RecordedTurn(self, "on_activate"):
            process = _get_process()
            if process.host.process.random.random() < 0.1:
                raise PlannedError("on_activate")
            self.pages = json.loads(await self.context.load_bytes() or b"{}")
            self.name = f"{process.name} {process.recorder.new_process()}"

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        """Save the buffered changes."""
        with RecordedTurn(self, f"on_deactivate: {reason}"):
            if reason is not DeactivationReason.STORE:
                await self._save()

    @method
    async def write(self, token: str, saves: bool) -> int:
        """Increment and return this activation's counter."""
        with RecordedTurn(self, "write", token=token):
            self.pages[self.name] = self.pages.get(self.name, 0) + 1
            if saves:
                await asyncio.gather(self._save(), self.context.load_bytes())
            return self.pages[self.name]

    @method(interleave=True)
    async def look(self, _token: str) -> None:
        """Load the pages a few times, concurrently with other turns' saves."""
        for _ in range(3):
            await self.context.load_bytes()

    async def _save(self) -> None:
        await self.context.save_bytes(json.dumps(self.pages).encode())

    @method
    async def leave_task(self, token: str) -> None:
        """Start a task that outlives the turn, and calls another actor."""
        with RecordedTurn(self, "leave_task", token=token):
            process = _get_process()
            process.background.add(task := asyncio.ensure_future(self._run_background(process)))
            task.add_done_callback(process.background.discard)

    async def _run_background(self, process: HostProcess) -> None:
        await asyncio.sleep(0.1)
        with suppress(CallError):
            await process.host.client.actor(Notebook, self.context.actor_id, timeout_ms=300).write("", saves=False)


class Relay(Actor):
    """Calls other actors, and is called back by them."""

    reentrant: ClassVar[bool] = True

    @method
    async def pass_on(self, path: list[str], token: str) -> int:
        """Call the next actor in `path`. Return the number of turns in the rest of the chain, including this one."""
        with RecordedTurn(self, "pass_on", token=token, chain=token if self.reentrant else "") as turn:
            await _work(turn, 2, resists=False)
            if not path:
                return 1
            process = _get_process()
            kind, _, actor_id = path[0].partition("/")
            following = process.host.client.actor(RELAYS[kind], actor_id)
            turns = await following.pass_on(path[1:], token)
            turn.mark_running()
            return turns + 1


class StrictRelay(Relay):
    """A non-reentrant `Relay`, which rejects call cycles."""

    reentrant: ClassVar[bool] = False


RELAYS: dict[str, type[Relay]] = {"Relay": Relay, "StrictRelay": StrictRelay}


KINDS: tuple[type[Actor], ...] = (Ledger, Notebook, Relay, StrictRelay)
