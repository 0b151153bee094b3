"""Actors that send each other delayed messages, among ordinary ones. Each must take effect once, and not early."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial

from callboard.core.state.versions import Policy
from callboard.host import Actor, method, persistent, scan_state
from harness.checkers.history import History, Outcome
from harness.checkers.violation import PropertyViolation
from harness.workloads.base import CLOCK_SET, PlannedError, RecordedWorkload, Suite

DELAYS_MS = (None, 0, 50, 500, 500, 2000, 2000, 5000)
"""The longest outlasts a lease, so that it falls due on another host after a crash. None is an ordinary message."""
FAILING_SHARE = 0.05
ROUNDING_NS = 5_000_000


@dataclass
class Mail:
    """Each message has an id, and a time in true nanoseconds: the earliest allowed, or that of its arrival."""

    sent: dict[str, int] = field(default_factory=dict)
    received: list[tuple[str, int]] = field(default_factory=list)


class Courier(Actor):
    """Sends and receives. It keeps no receipts, so a repeated message shows."""

    sends_messages = True
    pipeline_turns = True
    idle_timeout_ms = 1500
    mail = persistent(Mail)

    @method
    async def post(self, receiver: str, delays_ms: list[int | None], raises: bool, token: str) -> None:
        """Send one message for each delay. With `raises`, none may arrive."""
        with Suite.current.record_turn(self, "post", token):
            for number, delay_ms in enumerate(delays_ms):
                message = f"{token}.{number}"
                self.mail.sent[message] = Suite.current.recorder.now_ns() + (delay_ms or 0) * 1_000_000
                due = None if delay_ms is None else timedelta(milliseconds=delay_ms)
                await self.context.send(Courier, receiver, due=due).receive(message)
            if raises:
                raise PlannedError(token)

    @method
    async def receive(self, message: str) -> None:
        """Record a message's arrival."""
        self.mail.received.append((message, Suite.current.recorder.now_ns()))


class DelayedMessages(RecordedWorkload):
    """Checks `MessagesApplyOnce`, `MessagesArrive` and `DelayedAreNeverEarly` for delayed messages."""

    name = "delayed_messages"
    meaning = "each takes effect once, and not before it is due"
    actors = (Courier,)
    policies = (Policy.EXCLUSIVE,)
    think_factor = 10
    required_counts = ("received",)

    async def step(self, _number: int) -> None:
        """Have an actor send a few messages."""
        random, sender = self.random, self.pick_id()
        delays_ms, raises = random.choices(DELAYS_MS, k=random.randint(1, 3)), random.random() < FAILING_SHARE
        post = partial(self.client.actor(Courier, sender).post, self.pick_id(), delays_ms, raises)
        await self.record("post", f"Courier/{sender}", post)

    async def finish(self) -> None:
        """Record the stored mail, once all has arrived. This activates no actor: the messages have to do that."""
        async for _ in self.poll():
            stored = [mail async for _, mail in scan_state(self.store, self.namespace, Courier, Courier.mail)]
            sent = {message: due_ns for mail in stored for message, due_ns in mail.sent.items()}
            received = [arrival for mail in stored for arrival in mail.received]
            if sent.keys() == dict(received).keys():
                break
        self.note("mail", sent=sent, received=received, clock_error_ppm=self.suite.clock_error_ppm)

    @staticmethod
    def count(history: History) -> dict[str, int]:
        """Count the messages that took effect."""
        return {"received": sum(len(note.fields["received"]) for note in history.iter_notes("mail"))}

    @staticmethod
    def find_violations(history: History, _policy: Policy) -> Iterator[PropertyViolation]:
        """Compare what was received with what was sent, and what was sent with what callers were told."""
        has_steady_clocks = not any(history.iter_notes(CLOCK_SET))
        for mail in (note.fields for note in history.iter_notes("mail")):
            sent, arrivals = mail["sent"], Counter(message for message, _ in mail["received"])
            for message, count in arrivals.items():
                if count > (message in sent):
                    text = f"message {message} took effect {count} times" + ", but was not sent" * (message not in sent)
                    yield PropertyViolation("MessagesApplyOnce", text)
            for each in history.operations:
                if each.function == "post" and each.outcome is Outcome.OK and f"{each.number}.0" not in sent:
                    yield PropertyViolation("SeenIsStored", f"{each.key} has lost the messages of call {each.number}")
            if not has_steady_clocks:
                continue
            started_ns = min(note.at_ns for note in history.notes)
            for message, arrived_ns in mail["received"]:
                # A message may fall due by the fastest clock, at a time that the slowest has computed.
                skew_ns = 2 * (arrived_ns - started_ns) * mail["clock_error_ppm"] // 1_000_000 + ROUNDING_NS
                if (early_ns := sent.get(message, 0) - arrived_ns) > skew_ns:
                    yield PropertyViolation(
                        "DelayedAreNeverEarly", f"message {message} came {early_ns // 1_000_000} ms early"
                    )
            for message in sorted(sent.keys() - arrivals):
                yield PropertyViolation("MessagesArrive", f"message {message} has not arrived")
