"""What a workload is, and what it may ask of the suite that runs it."""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from itertools import chain
from random import Random
from typing import Any, ClassVar

from attrs import Factory, define

from callboard.core.state.versions import Policy
from callboard.host import Actor, CallError, Client
from callboard.testing import Workload
from harness.checkers.history import History, Operation, Outcome, Recorder
from harness.checkers.verdict import CheckResult, Verdict
from harness.checkers.violation import PropertyViolation

type Call = Callable[[str], Awaitable[Any]]
"""Makes a call. Its argument is a token that identifies the operation."""
STREAM = "stream"
"""The argument of an operation that reads a stream."""
CLOCK_SET = "clock_set"
"""The note of a run in which wall clocks jump, which moves due times."""
SHOWN_MAX = 10


class PlannedError(Exception):
    """Raised by an actor at its caller's request. Both suites expect it in the logs."""


@define(eq=False)
class Suite:
    """Records a run. The simulator overrides the methods, because it sees into every process."""

    current: ClassVar[Suite]
    """The suite of this process, through which actors write their notes."""

    recorder: Recorder = Factory(Recorder)
    actors: int = 4
    """How many actors of each type to call."""
    settle_s: float = 30.0
    """How long `finish` may wait for reminders and messages."""
    clock_error_ppm: int = 0
    """How far the rate of a host's wall clock may differ from the true one."""

    def record_turn(self, actor: Actor, what: str, token: str = "") -> AbstractContextManager[object]:  # noqa: ARG002
        """Return a context for a turn's code, which the simulator compares with the host's grants and other turns."""
        return nullcontext()

    def draw_pause_ms(self, random: Random) -> int:
        """Return how long a slow caller keeps an actor waiting."""
        return random.randrange(1000 if random.random() < 0.05 else 20)

    async def record_operation(
        self, _caller: RecordedWorkload, function: str, key: str, argument: Any, call: Call
    ) -> Operation:
        """Make a call, and return its entry in the history."""
        return await record_call(self.recorder, function, key, argument, call)


async def record_call(recorder: Recorder, function: str, key: str, argument: Any, call: Call) -> Operation:
    """Make a call as a new client process, and return its entry in the history."""
    number = recorder.invoke(recorder.new_process(), function, key, argument)
    try:
        recorder.complete(number, Outcome.OK, await call(str(number)))
    except (CallError, TimeoutError) as error:
        outcome = Outcome.FAIL if isinstance(error, CallError) and error.definite else Outcome.INFO
        recorder.complete(number, outcome, error=f"{type(error).__name__}: {error}"[:200])
    return recorder.operations[number]


class RecordedWorkload(Workload):
    """A user's `Workload` whose verdict depends only on the recorded history, so that a saved run can be rechecked.

    A subclass implements `step`, `finish`, `count` and `find_violations`. Each caller has a shallow copy of one
    instance, with its own `client` and `random`, so callers can share lists and dictionaries.

    Attributes:
        name: Names the workload in plans and schedules, and its verdict in reports.
        meaning: What a valid verdict says, in at most 60 characters.
        policies: Runs under other policies leave the workload out.
        think_factor: Multiplies the suite's pause between two steps of a caller.
        required_counts: Unless all of these counts are positive, the verdict is "not exercised".
    """

    name: ClassVar[str]
    meaning: ClassVar[str]
    policies: ClassVar[tuple[Policy, ...]] = (Policy.EXCLUSIVE, Policy.EVENTUAL)
    think_factor: ClassVar[int] = 5
    required_counts: ClassVar[tuple[str, ...]]
    settle_ms = 0  # `finish` does the waiting

    def __init__(self, suite: Suite | None = None) -> None:
        self.suite = Suite.current = suite or Suite(Recorder(lambda: round(asyncio.get_running_loop().time() * 1e9)))
        self.note = self.suite.recorder.note

    def for_caller(self, client: Client, random: Random) -> RecordedWorkload:
        """Return the copy with which one caller makes its steps."""
        caller = copy(self)
        caller.client, caller.random = client, random
        return caller

    def pick_id(self) -> str:
        """Return a random actor id."""
        return str(self.random.randrange(self.suite.actors))

    async def record(self, function: str, key: str, call: Call, argument: Any = None) -> Operation:
        """Make a call as an operation of the history, and return that. A failure of the call is its outcome."""
        return await self.suite.record_operation(self, function, key, argument, call)

    async def poll(self) -> AsyncIterator[None]:
        """Yield repeatedly for `settle_s`. `finish` leaves this loop when no work is under way any more."""
        clock = asyncio.get_running_loop()
        until_s = clock.time() + self.suite.settle_s
        while clock.time() < until_s:
            yield
            await asyncio.sleep(0.2)

    @classmethod
    def report(cls, rule: str, text: str) -> None:
        """Record a violation that a caller or an actor has seen for itself."""
        Suite.current.recorder.note("violation", workload=cls.name, rule=rule, text=text)

    @abstractmethod
    async def finish(self) -> None:
        """Record the final state, once the faults have healed and all steps are over."""

    @staticmethod
    @abstractmethod
    def count(history: History) -> dict[str, int]:
        """Return counts of what the history gives the checker to check."""

    @staticmethod
    @abstractmethod
    def find_violations(history: History, policy: Policy) -> Iterator[PropertyViolation]:
        """Yield the violations in a history. If its run was aborted, it lacks the notes of `finish`."""

    @classmethod
    def judge(cls, history: History, policy: Policy = Policy.EXCLUSIVE) -> CheckResult:
        """Return the verdict. Each line that explains an invalid one has the form "Rule: text"."""
        notes = (note.fields for note in history.iter_notes("violation"))
        reported = (PropertyViolation(each["rule"], each["text"]) for each in notes if each["workload"] == cls.name)
        counts = cls.count(history)
        if found := tuple(dict.fromkeys(map(str, chain(reported, cls.find_violations(history, policy))))):
            return CheckResult(cls.name, Verdict.INVALID, found[:SHOWN_MAX], counts)
        if lacking := tuple(f"the count {name!r} is 0" for name in cls.required_counts if not counts[name]):
            return CheckResult(cls.name, Verdict.NOT_EXERCISED, lacking, counts)
        return CheckResult(cls.name, Verdict.VALID, (), counts)

    async def check(self) -> None:
        """See `Workload`."""
        await self.finish()
        result = self.judge(self.suite.recorder.history())
        assert result.verdict is Verdict.VALID, "\n".join(result.explanation)
