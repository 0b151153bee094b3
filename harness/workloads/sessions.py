"""Actors that are deleted and created again while their reminders are due. They leave rows for the cleanup."""

import math
from collections import Counter
from collections.abc import Iterator
from functools import partial

from callboard.core.state.versions import Policy
from callboard.host import Actor, method, persistent, scan_state
from harness.checkers.history import History, Operation, Outcome
from harness.checkers.violation import PropertyViolation
from harness.workloads.base import CLOCK_SET, RecordedWorkload, Suite

SESSIONS = 12
CLOSING_SHARE = 0.3


class Session(Actor):
    """Has the number of each visit, and its negative once the visit's reminder has fired."""

    events = persistent(list[int])

    @method
    async def visit(self, due_ms: int, token: str) -> list[int]:
        """Record a visit, set its reminder, and return the events."""
        with Suite.current.record_turn(self, "visit", token):
            self.events.append(int(token) + 1)
            await self.context.remind(str(self.events[-1]), due_ms=due_ms)
            return self.events

    async def on_reminder(self, name: str, _payload: bytes) -> None:
        """Record the reminder. This keeps no receipt, so a second delivery shows."""
        self.events.append(-int(name))

    @method
    async def close(self, token: str) -> None:
        """Delete the state and the reminders."""
        with Suite.current.record_turn(self, "close", token):
            await self.context.delete()


class Sessions(RecordedWorkload):
    """Checks `DeletionIsFinal`, `RemindersApplyOnce`, and that a reminder commits with its turn's state."""

    name = "sessions"
    meaning = "deletions are final; a reminder changes the state once"
    actors = (Session,)
    policies = (Policy.EXCLUSIVE,)
    think_factor = 8
    required_counts = ("deletions", "reminders")

    async def step(self, _number: int) -> None:
        """Visit a session, or close it."""
        actor_id = str(self.random.randrange(SESSIONS))
        session, key = self.client.actor(Session, actor_id), f"Session/{actor_id}"
        if self.random.random() < CLOSING_SHARE:
            await self.record("close", key, session.close)
        else:
            await self.record("visit", key, partial(session.visit, self.random.choice([0, 200, 2000])))

    async def finish(self) -> None:
        """Record the stored events, once each visit has its reminder."""
        async for _ in self.poll():
            scan = scan_state(self.store, self.namespace, Session, Session.events)
            stored = {name: events async for name, events in scan}
            if all(-event in events for events in stored.values() for event in events):
                break
        self.note("sessions", stored=stored)

    @staticmethod
    def count(history: History) -> dict[str, int]:
        """Count the acknowledged deletions, and the reminders that callers saw."""
        done = [each for each in history.operations if each.outcome is Outcome.OK]
        reminders = {event for each in done if each.function == "visit" for event in each.result if event < 0}
        return {"deletions": sum(each.function == "close" for each in done), "reminders": len(reminders)}

    @staticmethod
    def find_violations(history: History, _policy: Policy) -> Iterator[PropertyViolation]:
        """Check the events that each visit returned, and those that are stored at the end."""
        by_key = history.group_by_key(["visit", "close"], "Session/")
        for key, calls in by_key.items():
            for each in calls:
                if each.function == "visit" and each.returned_ns and each.outcome is Outcome.OK:
                    yield from _check_events(key, each.result, each.called_ns, each.returned_ns, calls)
            for note in history.iter_notes("sessions"):
                events = note.fields["stored"].get(key.partition("/")[2], [])
                yield from _check_events(key, events, note.at_ns, note.at_ns, calls)
                waiting = [event for event in events if -event not in events]
                if waiting and not any(history.iter_notes(CLOCK_SET)):
                    yield PropertyViolation("TurnsAreAtomic", f"visit {waiting[0]} of {key} has no reminder")


def _check_events(
    key: str, events: list[int], from_ns: int, until_ns: int, calls: list[Operation]
) -> Iterator[PropertyViolation]:
    """Check a session's events, which were read between two times, against all calls to it."""
    for event, count in Counter(events).items():
        if count > 1:
            rule = "RemindersApplyOnce" if event < 0 else "DefiniteOrUnknown"
            yield PropertyViolation(rule, f"{key} has event {event} {count} times")
        elif abs(event) not in events:
            yield PropertyViolation("DeletionIsFinal", f"{key} got the reminder of visit {-event}, but lacks the visit")
    closes = [each for each in calls if each.function == "close" and each.outcome is not Outcome.FAIL]
    # A close of unknown outcome proves nothing, but may explain a loss at any later time.
    proved_ns = max((each.called_ns for each in closes if (each.returned_ns or math.inf) < from_ns), default=0)
    possible_ns = max((each.returned_ns or math.inf for each in closes if each.called_ns <= until_ns), default=0)
    for visit in (each for each in calls if each.function == "visit" and each.outcome is Outcome.OK):
        event, returned_ns = visit.number + 1, visit.returned_ns or math.inf
        if event in events and returned_ns < proved_ns:
            yield PropertyViolation("DeletionIsFinal", f"{key} has visit {event} after a later deletion")
        elif event not in events and possible_ns < visit.called_ns and returned_ns < from_ns:
            yield PropertyViolation("SeenIsStored", f"{key} has lost visit {event} without a deletion")
