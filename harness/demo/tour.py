"""`make demo`: a tour of callboard with native hosts, on real processes, in about a minute.

Three replicas with durable storage, host processes with actors that keep state in SQLite, and a steady stream of
calls. A deploy replaces all hosts while some turns take long. A host joins, one leaves in order, one is killed with -9,
one is frozen with SIGSTOP past its lease and continued, the leader is killed, and a host that `callboard run` started.
At the end one table says what callers saw, and whether what callboard promises held. Exit code 0 only if it did.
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
"""Each has a caller of its own, which calls it again and again."""
PACE_S = 0.05
STEADY_S = 1.0
FLAGS = ("--lease=4s", "--drain=1500ms", "--margin=200ms", "--tick=200ms", "--failure-timeout=5s")
SLOT_BITS = 9
CALL_TIMEOUT_MS = 15_000
OLD, NEW = ("old-1", "old-2", "old-3"), ("h1", "h2", "h3")
"""Hosts before and after the deploy."""
EXPORTS = 6
EXPORT_S = 9.0
"""How long the turn of each export takes: longer than the deploy needs to start the last new host."""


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
    """One thing that happened, with the tables before and after it."""

    what: str
    begun_ns: int
    ended_ns: int
    moved: int
    minimum: int
    moved_actors: frozenset[str]


@define(eq=False)
class Tour:
    """The run: events in order, calls all the time. `environment` traces which processes were killed."""

    first: ClassVar[tuple[str, ...]] = NEW
    """The hosts that start before everything else."""
    cluster: Cluster
    router: Router
    hosts: dict[str, HostProcess]
    directory: Path
    """Of the hosts' state."""
    environment: TraceFile
    console: Console
    calls: list[Call] = Factory(list)
    events: list[Event] = Factory(list)
    failures: list[str] = Factory(list)
    long_turns: list[str] = Factory(list)
    """Of the deploy: why each failed, or nothing."""
    _token: int = 0
    _done: bool = False

    async def call_steadily(self, actor: str) -> None:
        """One caller: one call at a time."""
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
        """Let the body happen, wait until these hosts are the members and calls flow again, and note what moved."""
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
        """What each event cost."""
        return render_event_table(self)

    def view(self) -> TableView:
        """The router's table."""
        assert self.router.view is not None
        return self.router.view

    async def wait_for_members(self, *names: str, others: Collection[str] = ()) -> None:
        """Wait until the router's table has just these hosts, and maybe some of `others`."""

        async def joined() -> bool:
            view = self.router.view
            return view is not None and {entry.name for entry in view.hosts.values()}.difference(others) == set(names)

        await wait_until(joined, what=f"members {', '.join(names)}")

    async def wait_for_all_actors(self) -> None:
        """Wait until each actor has answered a call that began from now on."""
        since_ns = time.monotonic_ns()

        def silent() -> set[str]:
            return set(ACTORS) - {call.actor for call in self.calls if call.begun_ns > since_ns and not call.failure}

        async def answered() -> bool:
            return not silent()

        try:
            await wait_until(answered, what="every actor answers again")
        except TimeoutError as error:
            raise ProcessError(f"{error}\n{self.explain(silent())}") from None

    def explain(self, silent: set[str]) -> str:
        """Why some actors may not answer: their owners, what callers last heard, and the end of the hosts' logs."""
        names = {entry.incarnation: entry.name for entry in self.view().hosts.values()}
        told = {call.actor: call.failure for call in self.calls if call.failure}
        lines = [
            f"{actor} of {names.get(owner(self.view(), actor))}: {told.get(actor, 'no error')}"
            for actor in sorted(silent)[:5]
        ]
        logs = [host.log_tail() for host in self.hosts.values()]
        return "\n".join([f"{len(silent)} actors do not answer, table version {self.view().version}", *lines, *logs])

    async def run(self) -> None:
        """All events, while callers call."""
        processes = f"{len(self.cluster.servers)} servers and {len(self.first)} hosts"
        self.console.print(f"{processes} run as processes; {len(ACTORS)} callers call one actor each")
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
        """Replace the hosts OLD by NEW, one by one, while some turns of `turn_s` run; each old host goes when its last
        turn is over. `replicas`: then restart each replica."""
        async with self.record_event("deploy of all hosts", *NEW):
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
                self.failures.append(f"{old} did not leave in order: {self.hosts[old].log_tail()}")
        self.failures += [f"a long turn failed: {each}" for each in self.long_turns if each]

    async def _export(self, actor_id: str, turn_s: float) -> str:
        """Why a long turn failed, or nothing."""
        try:
            await self.router.client.actor(Export, actor_id, timeout_ms=round(turn_s * 2000) + 60_000).write(turn_s)
        except CallError as error:
            return f"{type(error).__name__}: {error}"
        return ""

    async def _run_events(self) -> None:
        hosts = self.hosts

        def h1_writes(since_ns: int) -> bool:
            return any(line["kind"] == "writes" and line["at_ns"] >= since_ns for line in hosts["h1"].trace())

        async with self.record_event("no change, to compare", "h1", "h2", "h3"):
            await asyncio.sleep(STEADY_S)
        async with self.record_event("h4 joins", "h1", "h2", "h3", "h4"):
            hosts["h4"].start()
        async with self.record_event("h2 leaves in order", "h1", "h3", "h4"):
            hosts["h2"].terminate()
        if await hosts["h2"].wait_exit() != 0:
            self.failures.append(f"h2 did not leave in order: {hosts['h2'].log_tail()}")
        async with self.record_event("h3 is killed (-9)", "h1", "h4"):
            hosts["h3"].kill()
            self.environment("Crash", {"process": "host h3"})
        async with self.record_event("h1 is frozen (SIGSTOP)", "h4"):
            with store_locked(self.directory / "ledger.db"):
                # A turn that begins to write now waits for the ledger, and is frozen there.
                since_ns = time.monotonic_ns()
                await wait_until(lambda: h1_writes(since_ns), what="a turn of h1 that writes to the ledger")
                with store_locked(self.directory / "state.db"):
                    await hosts["h1"].suspend()
        async with self.record_event("h1 goes on, joins again", "h1", "h4"):
            hosts["h1"].resume()
        async with self.record_event("the leader is killed (-9)", "h1", "h4"):
            (await self.cluster.leader()).kill()
            await self.cluster.leader()


@define(eq=False)
class WholeTour(Tour):
    """With a deploy, and a host that has a parent. What these say in traces is not in the module ExclusiveHandoff, with
    which the traces of `Tour` are compared."""

    first = OLD

    async def _run_events(self) -> None:
        await self.deploy(EXPORT_S)
        await super()._run_events()
        async with self.record_event("h4 killed, had a parent", "h1"):
            self.hosts["h4"].crash()


# -- tables ----------------------------------------------------------------------------------------------


def owners(view: TableView) -> tuple[int, ...]:
    """Owner of each slot."""
    table = view.tables.get("Counter")
    return table.owners if table is not None else ()


def owner(view: TableView, actor: str) -> int:
    """Owner of an actor."""
    return owners(view)[slot_of("Counter", actor, view.slot_bits)]


def count_required_moves(before: TableView, after: TableView) -> int:
    """Count the slots that must move: those of hosts that left, or the share of newcomers, rounded down."""
    gone, newcomers = before.hosts.keys() - after.hosts.keys(), after.hosts.keys() - before.hosts.keys()
    share = len(owners(after)) * len(newcomers) // len(after.hosts)
    return max(sum(owner in gone for owner in owners(before)), share)


# -- the end ---------------------------------------------------------------------------------------------


def pauses_ms(calls: Iterable[Call], event: Event, events: Iterable[Event], *, moved: bool) -> int:
    """Longest time without an answer of one actor, of those that the event moved or of the others. A pause belongs to
    the one of the events during which most of it lies."""
    answered: dict[str, list[int]] = {}
    for call in calls:
        if not call.failure and (call.actor in event.moved_actors) is moved:
            answered.setdefault(call.actor, []).append(call.ended_ns)
    pauses = [pause for times in answered.values() for pause in pairwise(sorted(times)) if overlap_ns(pause, event) > 0]
    return max((b - a for a, b in pauses if event == max(events, key=partial(overlap_ns, (a, b)))), default=0) // 10**6


def overlap_ns(pause: tuple[int, int], event: Event) -> int:
    """How much of a pause lies in an event; not above 0 if nothing."""
    return min(pause[1], event.ended_ns) - max(pause[0], event.begun_ns)


async def verify(tour: Tour, *, zombie: bool = True) -> dict[str, int]:
    """What callers were told, against what is there, and what the hosts wrote down. `zombie`: see `check_tour`."""
    tokens = {actor: await tour.router.client.actor(Counter, actor).read() for actor in ACTORS}
    traces = [line for host in tour.hosts.values() for line in host.trace()]
    stats, failures = check_tour(tour.calls, tokens, traces, zombie=zombie)
    tour.failures.extend(failures)
    if tour.long_turns:
        stats["long turns during the deploy"] = len(tour.long_turns)
        stats["long turns cancelled or failed"] = sum(map(bool, tour.long_turns))
    return {**stats, "retried by the client": tour.router.client.stats.retried}


def check_tour(
    calls: Sequence[Call],
    tokens: Mapping[str, Sequence[str]],
    traces: Iterable[Mapping[str, Any]],
    *,
    zombie: bool = True,
) -> tuple[dict[str, int], list[str]]:
    """Figures, and what did not hold. `tokens`: what each actor remembers. `traces`: what hosts wrote down. `zombie`:
    whether a host was frozen until others had its actors, so that a fence must have refused its writes."""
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
        ("acknowledged calls are lost", lost),
        ("calls had an effect although they surely failed", definitely_failed),
        ("calls had their effect twice", twice),
    ):
        if count:
            failures.append(f"{count} {what}")
    if zombie and not rejected:
        failures.append("no write was refused by a fence: the frozen host was no zombie")
    return {
        "made": len(calls),
        "failed, surely not run": sum(bool(call.failure) and call.definite for call in calls),
        "failed, outcome unknown": sum(bool(call.failure) and not call.definite for call in calls),
        "acknowledged and lost": lost,
        "run twice": twice,
        "two activations at once": int(single.verdict is Verdict.INVALID),
        "turns traced": single.stats["turns"],
        **({"late writes of the frozen host, refused": rejected} if zombie else {}),
    }, failures


def render_event_table(tour: Tour) -> Table:
    """What each event cost."""
    headings = (
        *("event", "took\ns", "slots\nmoved", "at\nleast", "actors\nmoved"),
        *("pause:\nmoved", "pause:\nothers", "calls\nfailed"),
    )
    rows = (
        (
            *(event.what, f"{(event.ended_ns - event.begun_ns) / 1e9:.1f}", event.moved, event.minimum),
            len(event.moved_actors),
            pauses_ms(tour.calls, event, tour.events, moved=True) if event.moved_actors else "-",
            pauses_ms(tour.calls, event, tour.events, moved=False),
            sum(bool(call.failure) and event.begun_ns < call.ended_ns <= event.ended_ns for call in tour.calls),
        )
        for event in tour.events
    )
    table = make_terminal_table("what happened", headings, rows)
    table.caption = (
        "at least: slots that had to move. pause: longest time in ms in which an actor gave no answer, of the actors "
        "that moved and of all others. calls failed: their host was gone, or out of time, before it answered, so that "
        "callers do not know whether they ran. had a parent: `callboard run` started the host, and told the cluster of "
        "its death."
    )
    table.caption_justify = "left"
    return table


@asynccontextmanager
async def open_tour(directory: Path, console: Console, kind: type[Tour]) -> AsyncIterator[Tour]:
    """A tour that can run. Every process leaves a trace in `directory`, `trace-*.jsonl`."""
    names = (*OLD, *NEW, "h4")
    lease = PortLease(len(names))
    traced = {VARIABLE: str(directory / "trace-{pid}.jsonl")}
    async with Cluster(directory=directory / "replicas", flags=FLAGS, environment=traced) as cluster:
        addresses = ",".join(cluster.addresses)
        hosts = {
            name: demo_host(name, port, addresses, directory, traced, has_parent=kind is WholeTour and name == "h4")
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


async def run_tour(directory: Path, console: Console, kind: type[Tour] = WholeTour) -> tuple[Tour, dict[str, int]]:
    """The whole run.

    Raises:
        TimeoutError, ProcessError: it cannot be finished.
    """
    async with open_tour(directory, console, kind) as tour:
        await tour.run()
        return tour, await verify(tour)


Outcome = tuple[Tour, dict[str, int]]
"""What happened in a tour, and the figures of its calls and turns."""


def show(tour: Tour, stats: Mapping[str, int]) -> None:
    """Print what happened, and whether everything held."""
    console = tour.console
    console.print(tour.render_table())
    console.print(make_terminal_table("calls and turns", ("", "count"), stats.items()))
    for failure in tour.failures:
        console.print(f"DID NOT HOLD: {failure}", style="bold red")
    if not tour.failures:
        console.print("held: no acknowledged call was lost or run twice, and no actor ran in two places at once")


def main(what: str = "demo", run: Callable[[Path, Console], Coroutine[Any, Any, Outcome]] = run_tour) -> int:
    """Run a tour, and print what happened. Returns the exit code: 0 only if everything held."""
    console = Console()
    with tempfile.TemporaryDirectory(prefix=f"callboard-{what}-") as directory:
        try:
            tour, stats = asyncio.run(run(Path(directory), console))
        except (TimeoutError, ProcessError) as error:
            console.print(f"the {what} could not be finished: {error}")
            return 1
    show(tour, stats)
    return 1 if tour.failures else 0


if __name__ == "__main__":
    sys.exit(main())
