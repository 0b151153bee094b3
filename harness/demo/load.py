"""A load test on real processes: callers write to counters while a subclass runs its events.

The demo, the rehearsal and the deploy benchmark share it. It measures the pauses, and checks the writes and turns.
"""

import asyncio
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter as Tally
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, ClassVar

from attrs import Factory, define, field, frozen
from rich.console import Console
from rich.table import Table

from callboard.core.state.slot_records import slot_of
from callboard.core.state.table_view import TableView
from callboard.host import CallError, Router
from harness.checkers.activations import check_single_activation
from harness.checkers.history import History, Note, Outcome
from harness.checkers.verdict import Verdict
from harness.checkers.writes import Anomaly, Write, check_writes
from harness.cluster.hosts import HostProcess
from harness.cluster.processes import Cluster, ProcessError, wait_until
from harness.demo.host import Counter
from harness.tools.documents import make_terminal_table

ACTORS = tuple(f"actor-{number}" for number in range(60))
"""Each actor has one caller, which calls it in a loop."""
HOSTS = ("h1", "h2", "h3")
PACE_S = 0.05
STEADY_S = 1.0
FLAGS = ("--lease=4s", "--drain=1500ms", "--margin=200ms", "--tick=200ms", "--failure-timeout=5s")
SLOT_BITS = 9
CALL_TIMEOUT_MS = 15_000


@frozen
class Call(Write):
    """A write with its times, and its error if it failed."""

    begun_ns: int = field(kw_only=True)
    ended_ns: int = field(kw_only=True)
    failure: str = ""


@frozen
class Event:
    """One step of the test. `moved` counts the slots that changed owner, `minimum` those that had to."""

    what: str
    begun_ns: int
    ended_ns: int
    moved: int
    minimum: int
    moved_actors: frozenset[str]


@define(eq=False)
class LoadTest(ABC):
    """Runs a sequence of events under constant load."""

    first: ClassVar[tuple[str, ...]] = HOSTS
    """The initial hosts."""
    cluster: Cluster
    router: Router
    hosts: dict[str, HostProcess]
    directory: Path
    """Holds the hosts' state store and ledger."""
    console: Console
    calls: list[Call] = Factory(list)
    events: list[Event] = Factory(list)
    failures: list[str] = Factory(list)
    long_turns: list[str] = Factory(list)
    """The error of each long turn during the deploy; empty on success."""
    _token: int = 0
    _done: bool = False

    async def call_steadily(self, actor: str) -> None:
        """Call one actor sequentially until the test ends."""
        while not self._done:
            self._token += 1
            token = f"t{self._token}"
            begun_ns = time.monotonic_ns()
            outcome, count, failure = Outcome.OK, 0, ""
            try:
                count = await self.router.client.actor(Counter, actor).add(token)
            except CallError as error:
                outcome = Outcome.FAIL if error.definite else Outcome.INFO
                failure = f"{type(error).__name__}: {error}"
            ended_ns = time.monotonic_ns()
            self.calls.append(Call(actor, outcome, count, token, failure, begun_ns=begun_ns, ended_ns=ended_ns))
            await asyncio.sleep(PACE_S)

    @asynccontextmanager
    async def record_event(self, what: str, *members: str) -> AsyncIterator[None]:
        """Run the body, wait until the cluster has recovered with `members`, and record what moved."""
        self.console.print(f"after {len(self.calls)} calls: {what}")
        before, begun_ns = self.view(), time.monotonic_ns()
        yield
        await self.wait_for_members(*members)
        await self.wait_for_all_actors()
        after = self.view()
        moved = sum(old != new for old, new in zip(owners(before), owners(after), strict=True))
        actors = frozenset(actor for actor in ACTORS if owner(before, actor) != owner(after, actor))
        self.events.append(
            Event(what, begun_ns, time.monotonic_ns(), moved, count_required_moves(before, after), actors)
        )
        await asyncio.sleep(STEADY_S)

    def render_table(self) -> Table:
        """Return the table of events and their cost."""
        return render_event_table(self)

    def view(self) -> TableView:
        """Return the router's placement table."""
        assert self.router._watch.view is not None  # noqa: SLF001
        return self.router._watch.view  # noqa: SLF001

    async def wait_for_members(self, *names: str, others: Collection[str] = ()) -> None:
        """Wait until the placement table lists exactly `names`, ignoring `others`."""

        async def joined() -> bool:
            view = self.router._watch.view  # noqa: SLF001
            return view is not None and {entry.name for entry in view.hosts.values()}.difference(others) == set(names)

        await wait_until(joined, what=f"members {', '.join(names)}")

    async def wait_for_all_actors(self) -> None:
        """Wait until a new call to every actor has succeeded."""
        since_ns = time.monotonic_ns()

        def silent() -> set[str]:
            return set(ACTORS) - {call.actor for call in self.calls if call.begun_ns > since_ns and not call.failure}

        async def answered() -> bool:
            return not silent()

        try:
            await wait_until(answered, what="every actor responds again")
        except TimeoutError as error:
            raise ProcessError(f"{error}\n{self.explain(silent())}") from None

    async def read_tokens(self) -> dict[str, list[str]]:
        """Return the tokens that each actor holds."""
        return {actor: await self.router.client.actor(Counter, actor).read() for actor in ACTORS}

    def explain(self, silent: set[str]) -> str:
        """Describe unresponsive actors: their owners, their last errors, and the hosts' log tails."""
        names = {entry.incarnation: entry.name for entry in self.view().hosts.values()}
        errors = {call.actor: call.failure for call in self.calls if call.failure}
        lines = [
            f"{actor} on {names.get(owner(self.view(), actor))}: {errors.get(actor, 'no error')}"
            for actor in sorted(silent)[:5]
        ]
        logs = [host.log_tail() for host in self.hosts.values()]
        return "\n".join(
            [f"{len(silent)} actors are not responding, table version {self.view().version}", *lines, *logs]
        )

    async def run(self) -> None:
        """Start the hosts and run all events under load."""
        processes = f"{len(self.cluster.servers)} replicas and {len(self.first)} hosts"
        self.console.print(f"Running {processes} as processes; {len(ACTORS)} callers call one actor each")
        for name in self.first:
            self.hosts[name].start()
        await self.wait_for_members(*self.first)
        callers = [asyncio.ensure_future(self.call_steadily(actor)) for actor in ACTORS]
        try:
            await self.wait_for_all_actors()
            await self._run_events()
        finally:
            self._done = True
            await asyncio.gather(*callers)

    @abstractmethod
    async def _run_events(self) -> None:
        """Run each event inside `record_event`."""


def owners(view: TableView) -> tuple[int, ...]:
    """Return the owner of each slot."""
    table = view.tables.get("Counter")
    return table.owners if table is not None else ()


def owner(view: TableView, actor: str) -> int:
    """Return the incarnation that owns an actor."""
    return owners(view)[slot_of("Counter", actor, view.slot_bits)]


def count_required_moves(before: TableView, after: TableView) -> int:
    """Count the slots that must move: those of hosts that left, or the share of newcomers, rounded down."""
    gone, newcomers = before.hosts.keys() - after.hosts.keys(), after.hosts.keys() - before.hosts.keys()
    share = len(owners(after)) * len(newcomers) // len(after.hosts)
    return max(sum(owner in gone for owner in owners(before)), share)


def pauses_ms(calls: Iterable[Call], event: Event, events: Iterable[Event], *, moved: bool) -> int:
    """Return the longest gap between an actor's successful calls during an event.

    Args:
        calls: All calls of the test.
        event: The event to measure.
        events: All events. A gap counts toward the event that it overlaps most.
        moved: Whether to measure the actors that the event moved, or all others.
    """
    answered: dict[str, list[int]] = {}
    for call in calls:
        if not call.failure and (call.actor in event.moved_actors) is moved:
            answered.setdefault(call.actor, []).append(call.ended_ns)
    pauses = [pause for times in answered.values() for pause in pairwise(sorted(times)) if overlap_ns(pause, event) > 0]
    return max((b - a for a, b in pauses if event == max(events, key=partial(overlap_ns, (a, b)))), default=0) // 10**6


def overlap_ns(pause: tuple[int, int], event: Event) -> int:
    """Return the overlap of a pause and an event; zero or negative if they are disjoint."""
    return min(pause[1], event.ended_ns) - max(pause[0], event.begun_ns)


async def verify(test: LoadTest, *, zombie: bool = True) -> dict[str, int]:
    """Run `check_results` on the final state, add its failures to the test, and return the stats."""
    tokens = await test.read_tokens()
    traces = [line for host in test.hosts.values() for line in host.trace()]
    stats, failures = check_results(test.calls, tokens, traces, zombie=zombie)
    test.failures.extend(failures)
    if test.long_turns:
        stats["long turns during the deploy"] = len(test.long_turns)
        stats["long turns cancelled or failed"] = sum(map(bool, test.long_turns))
    client = test.router._invoker.stats  # noqa: SLF001
    return {**stats, "calls retried by the client": client.retried, "repeats after a failure": client.repeated}


def check_results(
    calls: Sequence[Call],
    tokens: Mapping[str, Sequence[str]],
    traces: Iterable[Mapping[str, Any]],
    *,
    zombie: bool = True,
) -> tuple[dict[str, int], list[str]]:
    """Check call results against the stored state and the hosts' traces.

    Args:
        calls: All calls, as their callers saw them.
        tokens: The final state of each actor.
        traces: The hosts' trace lines.
        zombie: Whether a host was frozen past its lease. If so, fencing must have rejected one of its writes.

    Returns:
        The stats, and a description of each violation.
    """
    findings = check_writes(calls, tokens)
    anomalies = Tally(each.anomaly for each in findings)
    failures = [
        f"{next(each for each in findings if each.anomaly is anomaly)} ({count} in all)"
        for anomaly, count in anomalies.items()
    ]
    notes, rejected = [], 0
    for line in traces:
        if line["kind"] == "turn":
            notes.append(Note("turn", line["begun_ns"], line))
        elif line["kind"] == "refused":
            rejected += 1
    single = check_single_activation(History(notes=tuple(notes)))
    if single.verdict is not Verdict.VALID:
        failures.append("; ".join(single.explanation))
    if zombie and not rejected:
        failures.append("fencing rejected no write, so freezing the host tested nothing")
    return {
        "calls made": len(calls),
        "calls rejected (not executed)": sum(call.outcome is Outcome.FAIL for call in calls),
        "calls failed (outcome unknown)": sum(call.outcome is Outcome.INFO for call in calls),
        "acknowledged writes lost": anomalies[Anomaly.LOST],
        "calls applied twice": anomalies[Anomaly.REPEATED],
        "overlapping activations": int(single.verdict is Verdict.INVALID),
        "turns checked for overlap": single.stats["turns"],
        **({"stale writes rejected by fencing": rejected} if zombie else {}),
    }, failures


def render_event_table(test: LoadTest) -> Table:
    """Return a table of each event's duration, downtime and failed calls."""
    headings = (
        *("Event", "Duration", "Actors\nmoved"),
        *("Max pause,\nmoved\nactors", "Max pause,\nother\nactors", "Failed\ncalls"),
    )
    rows = (
        (
            *(event.what, f"{(event.ended_ns - event.begun_ns) / 1e9:.1f} s"),
            len(event.moved_actors),
            f"{pauses_ms(test.calls, event, test.events, moved=True)} ms" if event.moved_actors else "-",
            f"{pauses_ms(test.calls, event, test.events, moved=False)} ms"
            if len(event.moved_actors) < len(ACTORS)
            else "-",
            sum(bool(call.failure) and event.begun_ns < call.ended_ns <= event.ended_ns for call in test.calls),
        )
        for event in test.events
    )
    return make_terminal_table(f"Impact on the callers of {len(ACTORS)} actors", headings, rows)


Finished = tuple[LoadTest, dict[str, int]]
"""A finished test, and the stats of its calls and turns."""


def show(test: LoadTest, stats: Mapping[str, int]) -> None:
    """Print the result tables and the verdict."""
    console = test.console
    console.print("", test.render_table())
    console.print(make_terminal_table("", ("Totals", "Count"), stats.items()))
    for failure in test.failures:
        console.print(f"FAILED: {failure}", style="bold red")
    if not test.failures:
        console.print("PASSED: no lost writes, no duplicate calls, no overlapping activations")


def main(what: str, run: Callable[[Path, Console], Coroutine[Any, Any, Finished]]) -> int:
    """Run a load test, print the results, and return 0 if every guarantee held."""
    console = Console()
    with tempfile.TemporaryDirectory(prefix=f"callboard-{what}-") as directory:
        try:
            test, stats = asyncio.run(run(Path(directory), console))
        except (TimeoutError, ProcessError) as error:
            console.print(f"the {what} did not finish: {error}")
            return 1
    show(test, stats)
    return 1 if test.failures else 0
