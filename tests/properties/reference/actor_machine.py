"""Compares the actor runtime and host protocol with `spec.model.actors`, on virtual time.

The test acts as the leader (`tests.support.single_host`) and the callers. After every step, call outcomes and running
calls must match the model.
"""

import asyncio
from collections.abc import Callable
from fractions import Fraction
from typing import ClassVar

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from callboard.host import Actor, CallError, method
from callboard.host.common.invocation import Chain, Invocation
from callboard.host.common.limits import RuntimeLimits
from callboard.testing.virtual_time import VirtualLoop, advance, settle
from harness.checkers.violation import PropertyViolation
from spec.model import leases
from spec.model.actors import DONE, NOT_RUN, UNKNOWN, Call, DefiniteOrUnknown, Host, TurnBased
from spec.model.exclusive import RETAIN_AFTER_MS
from spec.model.leases import Times
from tests.support.models import SideBySide, agree, require
from tests.support.single_host import SETTINGS, SingleHost

MAILBOX, EARLY, EARLY_WAIT_MS = 2, 3, 400
RETAIN_MS = 400
STEP_MS = 25
REENTRANT = frozenset({"Reentrant/a", "Reentrant/b"})
TIMES = Times(SETTINGS.lease_ms, SETTINGS.drain_ms, SETTINGS.margin_ms, SETTINGS.tick_ms, Fraction(1, 100), 1500)


class Serial(Actor):
    """An actor whose turns run until the machine releases them."""

    mailbox_max = MAILBOX
    machine: ClassVar[ActorMachine]

    @method
    async def work(self, number: int) -> int:
        """Record that the turn is running, and wait."""
        machine = Serial.machine
        machine.ran.add(number)
        inside = machine.inside.setdefault(f"{type(self).__name__}/{self.context.actor_id}", [])
        inside.append(number)
        try:
            await machine.releases.setdefault(number, asyncio.Event()).wait()
        finally:
            inside.remove(number)
        return number


class Reentrant(Serial):
    """Also admits calls from the running turn's call chain."""

    reentrant = True


class ActorMachine(SideBySide):
    """The rules are the actions of callers, turns, the leader and the clock."""

    def __init__(self) -> None:
        super().__init__()
        self.patches = pytest.MonkeyPatch()
        self.patches.setattr("callboard.host.common.tickets.WAIT_SHARE", 1)  # the model has no load shedding
        self.loop = VirtualLoop()
        self.ran: set[int] = set()
        self.inside: dict[str, list[int]] = {}
        self.releases: dict[int, asyncio.Event] = {}
        self.tasks: dict[int, asyncio.Task[bytes]] = {}
        Serial.machine = self
        self.host = self.loop.run_until_complete(self._host())
        self.model = Host(MAILBOX, EARLY, EARLY_WAIT_MS, RETAIN_AFTER_MS + RETAIN_MS, reentrant=REENTRANT)
        self.model.now = self.host.clock.now_ms()
        self._follow_lease()
        self.grant_all()

    async def _host(self) -> SingleHost:
        limits = RuntimeLimits(early_calls_max=EARLY, early_wait_ms=EARLY_WAIT_MS, retain_ms=RETAIN_MS)
        host = SingleHost(Serial, Reentrant, limits=limits)
        await settle()
        return host

    def _do(self, action: Callable[[], object]) -> None:
        """Perform an action, and run the loop until it is idle."""

        async def act() -> None:
            action()
            await settle()

        self.loop.run_until_complete(act())
        self._follow_lease()

    def _follow_lease(self) -> None:
        """Set the model's deadlines from `spec.model.leases`."""
        base = self.host.leased_ms
        self.model.admits_until = int(leases.admission_ends_at(TIMES, base))
        self.model.cancels_at = int(leases.turns_are_cancelled_at(TIMES, base))
        self.model.lease_expires_at = int(leases.lease_expires_at(TIMES, base))

    def _call(self, actor: str, timeout_ms: int, chain: Chain) -> None:
        number = len(self.tasks)
        kind, _, actor_id = actor.partition("/")
        payload = self.host._kinds[kind].methods["work"].encode_arguments((number,), {})
        deadline = self.host.clock.now_ms() + timeout_ms

        def begin() -> None:
            call = Invocation(kind, actor_id, "work", payload, deadline, chain)
            self.tasks[number] = self.loop.create_task(self.host._runtime.dispatcher.call(call))

        self._do(begin)
        self.model.call(Call(number, actor, deadline, chain.chain_id))

    # -- rules -------------------------------------------------------------------------------------------

    def grant_all(self) -> None:
        """Assign and grant all slots to the host."""
        self._do(self.host.give)
        self.model.assign_slots()
        self.model.grant_slots()

    @rule(
        actors=st.lists(st.sampled_from(("Serial/a", "Reentrant/a", "Reentrant/b")), min_size=1, max_size=4),
        timeout_ms=st.sampled_from((90, 450, 3000)),
    )
    def calls(self, actors: list[str], timeout_ms: int) -> None:
        for actor in actors:
            self._call(actor, timeout_ms, Chain(f"chain {len(self.tasks)}"))

    @precondition(lambda self: any(self.inside.values()))
    @rule(data=st.data())
    def call_back(self, data: st.DataObject) -> None:
        """Call an actor from the call chain of its own running turn."""
        actor = data.draw(st.sampled_from(sorted(name for name, inside in self.inside.items() if inside)))
        running = self.model.actors[actor].turn if actor in self.model.actors else None
        if running is not None:
            self._call(actor, 3000, Chain(running.chain, 1, (actor,)))

    @precondition(lambda self: any(self.inside.values()))
    @rule(data=st.data())
    def turn_ends(self, data: st.DataObject) -> None:
        """End any running turn. An outer turn may end before its reentrant calls."""
        actor = data.draw(st.sampled_from(sorted(name for name, inside in self.inside.items() if inside)))
        number = data.draw(st.sampled_from(self.inside[actor]))
        self._do(self.releases[number].set)
        self.model.finish(self.model.calls[number])

    @rule(what=st.sampled_from(("moved", "silent", "nothing")))
    def lose_slots_or_leader(self, what: str) -> None:
        """The slots move to another host, or the leader falls silent so that the lease runs out."""
        if what == "moved" and self.model.owner:
            self._do(self.host.take_away)
            self.model.revoke_slots()
        elif what == "silent":
            self.host.replies = False

    @rule(granted=st.booleans())
    def recovery(self, granted: bool) -> None:
        """Resume renewals or return the slots. A call that arrives before the grant must wait for it."""
        if not self.host.replies:
            self.host.replies = True
            self._do(self.host.renew)
            self.model.retry_early_calls()
        elif not self.model.owner and not self.model.granted and not self.host.holds():
            self._do(lambda: self.host.give(granted=False))
            self.model.assign_slots()
            self._call("Serial/a", 3000, Chain(f"chain {len(self.tasks)}"))
        if granted and self.model.owner and not self.model.granted:
            self._do(self.host.grant)
            self.model.grant_slots()

    @rule(duration_ms=st.sampled_from((10, 100, 225, 500, 900)))
    def time_passes(self, duration_ms: int) -> None:
        until = self.host.clock.now_ms() + duration_ms
        while (left := until - self.host.clock.now_ms()) > 0:
            self.loop.run_until_complete(advance(min(STEP_MS, left)))
            if self.host.replies:
                self._follow_lease()
            self.model.advance(self.host.clock.now_ms())

    # -- invariants --------------------------------------------------------------------------------------

    def outcome(self, number: int) -> str | None:
        """Return a call's outcome, as its caller sees it."""
        task = self.tasks[number]
        if not task.done():
            return None
        error = task.exception()
        if error is None:
            return DONE
        assert isinstance(error, CallError), repr(error)
        return NOT_RUN if error.definite else UNKNOWN

    @invariant()
    def matches_model(self) -> None:
        """Check TurnBased first, because call outcomes and slot releases depend on the running turns."""
        self._turn_based()
        self._definite_or_unknown()
        # The host must release a lost slot in time.
        agree("EventuallyServed", "holds a grant", self.host.holds(), self.model.granted)

    def _turn_based(self) -> None:
        """Compare each actor's running calls with the model."""
        found = {actor: sorted(inside) for actor, inside in self.inside.items() if inside}
        expected = {
            name: sorted(call.number for call in actor.inside)
            for name, actor in self.model.actors.items()
            if actor.inside
        }
        agree("TurnBased", "running calls by actor", found, expected)
        if not TurnBased(self.model):
            text = f"turns of different call chains overlap; running calls by actor: {expected}"
            raise PropertyViolation("TurnBased", text)
        self.aim("calls that wait", sum(len(actor.waiting) for actor in self.model.actors.values()))
        self.aim("early calls", len(self.model.early))
        self.aim("calls of unknown outcome", sum(call.outcome == UNKNOWN for call in self.model.calls))

    def _definite_or_unknown(self) -> None:
        """Check that each outcome matches the model, and agrees with whether the method ran."""
        found = {number: self.outcome(number) for number in self.tasks}
        agree("DefiniteOrUnknown", "outcomes by call", found, {call.number: call.outcome for call in self.model.calls})
        for call in self.model.calls:
            require(
                "DefiniteOrUnknown",
                DefiniteOrUnknown(call, call.number in self.ran),
                f"call {call.number} has outcome {call.outcome}, but ran={call.number in self.ran}",
            )

    def finish(self) -> None:
        """Check that every call ends by its deadline."""
        self.time_passes(3100)
        agree(
            "DefiniteOrUnknown",
            "calls open after their deadline",
            [number for number in self.tasks if self.outcome(number) is None],
            [],
        )

    def teardown(self) -> None:
        try:
            super().teardown()
        finally:
            self.patches.undo()
            self.loop.run_until_complete(self._end())
            self.loop.close()

    async def _end(self) -> None:
        await self.host._runtime.close()
        rest = asyncio.all_tasks() - {asyncio.current_task()}
        for task in rest:
            task.cancel()
        await asyncio.gather(*rest, *self.tasks.values(), return_exceptions=True)


TestActors = pytest.mark.slow(ActorMachine.TestCase)
TestActors.settings = settings(stateful_step_count=30)
