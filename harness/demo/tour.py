"""`make demo`: kills hosts and the Raft leader under load, then reports downtime and lost writes.

Runs three durable replicas and several hosts with SQLite state as real processes, for about a minute. A deploy first
replaces all hosts during long turns. Then one host joins, one leaves, one is killed, and one is frozen past its lease
and resumed. Finally the leader is killed, followed by a host that `callboard run` supervises.

Exits with 0 only if every guarantee held.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from collections import Counter as Tally
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, ClassVar

from attrs import Factory, define, frozen
from rich.console import Console
from rich.table import Table

from callboard.core.state.slot_records import slot_of
from callboard.core.state.table_view import TableView
from callboard.host import CallError, CallSettings, Router
from callboard.protos.generated import admin_pb2
from callboard.trace_file import VARIABLE, TraceFile
from harness.checkers.activations import check_single_activation
from harness.checkers.history import History, Note
from harness.checkers.verdict import Verdict
from harness.cluster.hosts import HostProcess, demo_host, store_locked
from harness.cluster.processes import Cluster, PortLease, ProcessError, kill_all, wait_until
from harness.demo.host import NAMESPACE, Counter, Export
from harness.tools.documents import make_terminal_table

ACTORS = tuple(f"actor-{number}" for number in range(60))
"""Each actor has one caller, which calls it in a loop."""
PACE_S = 0.05
STEADY_S = 1.0
FLAGS = ("--lease=4s", "--drain=1500ms", "--margin=200ms", "--tick=200ms", "--failure-timeout=5s")
SLOT_BITS = 9
CALL_TIMEOUT_MS = 15_000
OLD, NEW = ("old-1", "old-2", "old-3"), ("h1", "h2", "h3")
"""Hosts before and after the deploy."""
EXPORTS = 6
EXPORT_S = 9.0
"""Duration of an export turn. It must outlast the start of the deploy's last new host."""


@frozen
class Call:
    """One call as its caller saw it."""

    actor: str
    token: str
    begun_ns: int
    ended_ns: int
    failure: str = ""
    definite: bool = True


@frozen
class Event:
    """One step of the tour. `moved` counts the slots that changed owner, `minimum` those that had to."""

    what: str
    begun_ns: int
    ended_ns: int
    moved: int
    minimum: int
    moved_actors: frozenset[str]


@define(eq=False)
class Tour:
    """Runs a sequence of events under constant load. The `environment` trace records killed processes."""

    first: ClassVar[tuple[str, ...]] = NEW
    """The initial hosts."""
    cluster: Cluster
    router: Router
    hosts: dict[str, HostProcess]
    directory: Path
    """Holds the hosts' state store and ledger."""
    environment: TraceFile
    console: Console
    calls: list[Call] = Factory(list)
    events: list[Event] = Factory(list)
    failures: list[str] = Factory(list)
    long_turns: list[str] = Factory(list)
    """The error of each long turn during the deploy; empty on success."""
    _token: int = 0
    _done: bool = False

    async def call_steadily(self, actor: str) -> None:
        """Call one actor sequentially until the tour ends."""
        while not self._done:
            self._token += 1
            token = f"t{self._token}"
            begun_ns = time.monotonic_ns()
            failure, definite = "", True
            try:
                await self.router.client.actor(Counter, actor).add(token)
            except CallError as error:
                failure, definite = f"{type(error).__name__}: {error}", error.definite
            self.calls.append(Call(actor, token, begun_ns, time.monotonic_ns(), failure, definite))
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
        assert self.router.view is not None
        return self.router.view

    async def wait_for_members(self, *names: str, others: Collection[str] = ()) -> None:
        """Wait until the placement table lists exactly `names`, ignoring `others`."""

        async def joined() -> bool:
            view = self.router.view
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

    async def deploy(self, turn_s: float, *, replicas: bool = False) -> None:
        """Replace the OLD hosts with the NEW ones in a rolling deploy, while long turns run.

        Args:
            turn_s: Duration of the long turns. An old host exits when its last turn has finished.
            replicas: Also restart each replica.
        """
        async with self.record_event("rolling deploy", *NEW):
            exports = [asyncio.ensure_future(self._export(f"export-{number}", turn_s)) for number in range(EXPORTS)]
            for number, (old, new) in enumerate(zip(OLD, NEW, strict=True), start=1):
                self.hosts[new].start()
                await self.wait_for_members(*NEW[:number], others=OLD)
                self.hosts[old].terminate()
            for server in self.cluster.servers if replicas else ():
                server.terminate()
                await server.wait_exit()
                server.start()
                await self.cluster.wait_ready()
            self.long_turns = await asyncio.gather(*exports)
        for old in OLD:
            if await self.hosts[old].wait_exit() != 0:
                self.failures.append(f"{old} did not leave gracefully: {self.hosts[old].log_tail()}")
        self.failures += [f"a long turn failed: {each}" for each in self.long_turns if each]

    async def _export(self, actor_id: str, turn_s: float) -> str:
        """Run one long turn and return its error, or an empty string on success."""
        try:
            await self.router.client.actor(Export, actor_id, timeout_ms=round(turn_s * 2000) + 60_000).write(turn_s)
        except CallError as error:
            return f"{type(error).__name__}: {error}"
        return ""

    async def _run_events(self) -> None:
        hosts = self.hosts

        def h1_writes(since_ns: int) -> bool:
            return any(line["kind"] == "writes" and line["at_ns"] >= since_ns for line in hosts["h1"].trace())

        async with self.record_event("baseline (no fault)", "h1", "h2", "h3"):
            await asyncio.sleep(STEADY_S)
        async with self.record_event("h4 joins", "h1", "h2", "h3", "h4"):
            hosts["h4"].start()
        async with self.record_event("h2 leaves gracefully", "h1", "h3", "h4"):
            hosts["h2"].terminate()
        if await hosts["h2"].wait_exit() != 0:
            self.failures.append(f"h2 did not leave gracefully: {hosts['h2'].log_tail()}")
        async with self.record_event("h3 killed (SIGKILL)", "h1", "h4"):
            hosts["h3"].kill()
            self.environment("Crash", {"process": "host h3"})
        async with self.record_event("h1 frozen (SIGSTOP)", "h4"):
            with store_locked(self.directory / "ledger.db"):
                # A turn that writes now blocks on the ledger, so the host freezes in mid-write.
                since_ns = time.monotonic_ns()
                await wait_until(lambda: h1_writes(since_ns), what="h1 writes to the ledger")
                with store_locked(self.directory / "state.db"):
                    await hosts["h1"].suspend()
        async with self.record_event("h1 resumes and rejoins", "h1", "h4"):
            hosts["h1"].resume()
        async with self.record_event("Raft leader killed", "h1", "h4"):
            (await self.cluster.leader()).kill()
            await self.cluster.leader()


@define(eq=False)
class FullTour(Tour):
    """Adds a deploy and a supervised host, whose traces the ExclusiveHandoff specification does not cover."""

    first = OLD

    async def _run_events(self) -> None:
        await self.deploy(EXPORT_S)
        await super()._run_events()
        async with self.record_event("h4 killed (supervised)", "h1"):
            self.hosts["h4"].crash()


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
        calls: All calls of the tour.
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


async def verify(tour: Tour, *, zombie: bool = True) -> dict[str, int]:
    """Run `check_tour` on the final state, add its failures to the tour, and return the stats."""
    tokens = {actor: await tour.router.client.actor(Counter, actor).read() for actor in ACTORS}
    traces = [line for host in tour.hosts.values() for line in host.trace()]
    stats, failures = check_tour(tour.calls, tokens, traces, zombie=zombie)
    tour.failures.extend(failures)
    if tour.long_turns:
        stats["long turns during the deploy"] = len(tour.long_turns)
        stats["long turns cancelled or failed"] = sum(map(bool, tour.long_turns))
    return {**stats, "calls retried by the client": tour.router.client.stats.retried}


def check_tour(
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
    failures: list[str] = []
    lost = sum(call.token not in tokens[call.actor] for call in calls if not call.failure)
    definitely_failed = sum(call.token in tokens[call.actor] for call in calls if call.failure and call.definite)
    twice = sum(count - 1 for kept in tokens.values() for count in Tally(kept).values())
    notes, rejected = [], 0
    for line in traces:
        if line["kind"] == "turn":
            notes.append(Note("turn", line["begun_ns"], line))
        elif line["kind"] == "refused":
            rejected += 1
    single = check_single_activation(History(notes=tuple(notes)))
    if single.verdict is not Verdict.VALID:
        failures.append("; ".join(single.explanation))
    for what, count in (
        ("acknowledged calls were lost", lost),
        ("rejected calls were executed", definitely_failed),
        ("calls were executed twice", twice),
    ):
        if count:
            failures.append(f"{count} {what}")
    if zombie and not rejected:
        failures.append("fencing rejected no write, so freezing the host tested nothing")
    return {
        "calls made": len(calls),
        "calls rejected (not executed)": sum(bool(call.failure) and call.definite for call in calls),
        "calls failed (outcome unknown)": sum(bool(call.failure) and not call.definite for call in calls),
        "acknowledged writes lost": lost,
        "calls executed twice": twice,
        "overlapping activations": int(single.verdict is Verdict.INVALID),
        "turns checked for overlap": single.stats["turns"],
        **({"stale writes rejected by fencing": rejected} if zombie else {}),
    }, failures


def render_event_table(tour: Tour) -> Table:
    """Return a table of each event's duration, downtime and failed calls."""
    headings = (
        *("Event", "Duration", "Actors\nmoved"),
        *("Max pause,\nmoved\nactors", "Max pause,\nother\nactors", "Failed\ncalls"),
    )
    rows = (
        (
            *(event.what, f"{(event.ended_ns - event.begun_ns) / 1e9:.1f} s"),
            len(event.moved_actors),
            f"{pauses_ms(tour.calls, event, tour.events, moved=True)} ms" if event.moved_actors else "-",
            f"{pauses_ms(tour.calls, event, tour.events, moved=False)} ms"
            if len(event.moved_actors) < len(ACTORS)
            else "-",
            sum(bool(call.failure) and event.begun_ns < call.ended_ns <= event.ended_ns for call in tour.calls),
        )
        for event in tour.events
    )
    return make_terminal_table(f"Impact on the callers of {len(ACTORS)} actors", headings, rows)


@asynccontextmanager
async def open_tour(directory: Path, console: Console, kind: type[Tour]) -> AsyncIterator[Tour]:
    """Start a cluster and yield a tour for it. Each process writes a `trace-*.jsonl` in `directory`."""
    names = (*OLD, *NEW, "h4")
    lease = PortLease(len(names))
    traced = {VARIABLE: str(directory / "trace-{pid}.jsonl")}
    async with Cluster(directory=directory / "replicas", flags=FLAGS, environment=traced) as cluster:
        addresses = ",".join(cluster.addresses)
        hosts = {
            name: demo_host(name, port, addresses, directory, traced, has_parent=kind is FullTour and name == "h4")
            for name, port in zip(names, lease.ports, strict=True)
        }
        namespace = admin_pb2.CreateNamespaceRequest(name=NAMESPACE, policy="exclusive", slot_bits=SLOT_BITS)
        await (await cluster.leader()).call_admin("CreateNamespace", namespace.SerializeToString())
        environment = TraceFile(directory / "trace-environment.jsonl", "environment")
        calls = CallSettings(timeout_ms=CALL_TIMEOUT_MS)
        async with Router(cluster=addresses, namespace=NAMESPACE, calls=calls) as router:
            try:
                yield kind(cluster, router, hosts, directory, environment, console)
            finally:
                kill_all(hosts.values())
                lease.release()


async def run_tour(directory: Path, console: Console, kind: type[Tour] = FullTour) -> tuple[Tour, dict[str, int]]:
    """Run and verify a tour.

    Returns:
        The finished tour and its stats.

    Raises:
        TimeoutError: The cluster did not recover from an event.
        ProcessError: A process failed, or actors stopped responding.
    """
    async with open_tour(directory, console, kind) as tour:
        await tour.run()
        return tour, await verify(tour)


Outcome = tuple[Tour, dict[str, int]]
"""A finished tour, and the stats of its calls and turns."""


def show(tour: Tour, stats: Mapping[str, int]) -> None:
    """Print the result tables and the verdict."""
    console = tour.console
    console.print("", tour.render_table())
    console.print(make_terminal_table("", ("Totals", "Count"), stats.items()))
    for failure in tour.failures:
        console.print(f"FAILED: {failure}", style="bold red")
    if not tour.failures:
        console.print("PASSED: no lost writes, no duplicate calls, no overlapping activations")


def main(what: str = "demo", run: Callable[[Path, Console], Coroutine[Any, Any, Outcome]] = run_tour) -> int:
    """Run a tour, print the results, and return 0 if every guarantee held."""
    console = Console()
    with tempfile.TemporaryDirectory(prefix=f"callboard-{what}-") as directory:
        try:
            tour, stats = asyncio.run(run(Path(directory), console))
        except (TimeoutError, ProcessError) as error:
            console.print(f"the {what} did not finish: {error}")
            return 1
    show(tour, stats)
    return 1 if tour.failures else 0


if __name__ == "__main__":
    sys.exit(main())
