"""Records a small simulated run of agents. They emit no records of their own, so this observes their methods.

Each record has `process`, the machine; `agent`, the number of its agent's process; and `clocks`, the reading of every
agent and service so far, by that number or by the service's name.
"""

import asyncio
import itertools
from collections.abc import Callable, Container, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from random import Random
from typing import Any
from unittest.mock import patch

from attrs import define, field

from callboard.agent.agent import Agent
from callboard.agent.contract import Reply
from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.host_events import Ended, Granted, StopAdmitting
from callboard.core.hosts.lending import Lending, Offer
from callboard.core.state.shards import SHARD_TYPE
from callboard.core.state.slot_records import HandoffSettings
from callboard.testing.virtual_time import Process, current_process
from harness.simulation.environment.agents import AgentProcess, Agents, Machine
from harness.simulation.environment.logs import capture_logs
from harness.simulation.environment.perturbations import PerturbedLoop
from harness.simulation.environment.services import SentPoll, ServiceProcess
from harness.simulation.faults.agents import AgentInjector
from harness.simulation.plan import AGENT_KINDS, AGENTS_NAMESPACE, Kinds, Plan, PlannedFault, generate_faults
from harness.simulation.workloads.standard import StandardWorld
from harness.traces.runs import HANDOFF, RATE_ERROR_PPM
from harness.traces.simulation import Recording
from harness.traces.tracelines import Record

START_MS, DURATION_MS = 2000, 4000
"""The first shard is granted before the start."""
KINDS: Kinds = {
    kind: (weight, shortest // 4, longest // 4) for kind, (weight, shortest, longest) in AGENT_KINDS.items()
} | {"elect": (2, 0, 0)}
"""The durations suit the short lease of these runs."""

_request: ContextVar[tuple[int, SentPoll]] = ContextVar("request")
"""The delivery that the current task answers: its number, and its poll."""


def record_agents(seed: int) -> Recording:
    """Record two agents with three shards."""
    faults = generate_faults(Random(f"lending {seed}"), KINDS, (8, 16), DURATION_MS - 1000)
    if seed % 4 == 0:  # both commands exit, and one service survives that
        faults += [PlannedFault(0, "end_command", machine) for machine in range(2)]
    if seed % 4 == 1:
        faults.append(PlannedFault(0, "replace_cluster"))
    plan = Plan(
        seed=seed,
        faults=faults,
        namespace=AGENTS_NAMESPACE,
        hosts=0,
        agents=2,
        shards=3,
        handoff=HANDOFF,
        clock_error_ppm=RATE_ERROR_PPM,
    )
    with capture_logs(lambda *_: None, everything=False), asyncio.Runner(loop_factory=PerturbedLoop) as runner:
        return runner.run(_run(plan))


async def _run(plan: Plan) -> Recording:
    world = StandardWorld(plan)
    world.loop.set_exception_handler(lambda _loop, context: world.report_violation("NoUnexpectedErrors", f"{context}"))
    observer = _Observer()
    with observer.observe():
        world.start()
        await asyncio.sleep(START_MS / 1000)
        AgentInjector(world).schedule()
        await asyncio.wait([world.violation], timeout=DURATION_MS / 1000)
        world.end()
    # Killed processes add records later, when the loop runs their `finally` blocks.
    return Recording(list(observer.records), world.violation.result().name if world.violation.done() else "")


def _split_token(token: str) -> tuple[str, int]:
    """Return the client that a token names, and the reply's number."""
    client, _, number = token.rpartition(".")
    return client, int(number or 0)


@define
class _Observer:
    records: list[Record] = field(factory=list)
    _processes: dict[int | str, Process] = field(factory=dict)
    _agents: dict[str, int] = field(factory=dict)
    """The number of each machine's latest agent."""
    _polls: dict[SentPoll, int] = field(factory=dict)
    _numbers: Iterator[int] = field(factory=itertools.count)

    @contextmanager
    def observe(self) -> Iterator[None]:
        """Record the steps of all agents and services for the duration of the block."""
        with ExitStack() as patches:
            for owner, names in (
                (Lending, ("follow", "record_poll", "lend", "void", "list_free")),
                (ServiceProcess, ("build_poll", "take", "drop_finished")),
                (Agents, ("start_service", "kill_service")),
            ):
                for name in names:
                    patches.enter_context(patch.object(owner, name, self._wrap(getattr(owner, name), name)))
            for target, name, around in (
                (Agent, "start", self._start),
                (Agent, "_run", self._run_session),
                (Agents, "answer", self._answer),
                (Agents, "kill_agent", self._kill_agent),
            ):
                patches.enter_context(patch.object(target, name, _surround(getattr(target, name), around)))
            yield

    def _wrap(self, method: Callable[..., Any], name: str) -> Callable[..., Any]:
        """Return a method that also calls `_after_NAME`, with its result and its positional arguments."""

        def observed(*arguments: Any, **options: Any) -> Any:
            result = method(*arguments, **options)
            getattr(self, f"_after_{name}")(result, *arguments)
            return result

        return observed

    def _add(self, event: str, process: Process | None = None, /, **fields: object) -> None:
        process = process or current_process()
        assert process is not None
        machine, now_ms = process.name.partition("/")[0], process._loop.now_ms  # noqa: SLF001
        clocks = {key: each.call(now_ms) for key, each in self._processes.items()}
        where = {"process": machine, "agent": self._agents.get(machine), "clocks": clocks}
        self.records.append({"event": event, **where, **fields})

    # -- agents --

    def _start(self, start: Callable[[], None], _agent: Agent) -> None:
        process = current_process()
        assert process is not None
        self._agents[process.name] = number = next(self._numbers)
        self._processes[number] = process
        self._add("Start")
        start()

    def _kill_agent(self, kill: Callable[[], None], _agents: Agents, machine: Machine) -> None:
        if machine.process.alive:
            self._add("Restart", machine.process)
        kill()

    async def _run_session(self, run: Callable[[], Any], *_: object) -> None:
        try:
            await run()
        finally:
            self._add("EndSession")

    async def _answer(
        self,
        answer: Callable[..., Any],
        agents: Agents,
        process: AgentProcess,
        sent: SentPoll,
        respond: Callable[[Reply | None], None],
    ) -> None:
        def note_reply(reply: Reply | None) -> None:
            if reply is not None and (client := _split_token(reply.token)[0]) != _split_token(sent.poll.token)[0]:
                self._add("IssueToken", poll=self._polls[sent], client=client)
            respond(reply)

        _request.set((request := next(self._numbers), sent))
        try:
            await answer(agents, process, sent, note_reply)
        finally:
            self._add("Answered", request=request)

    def _after_follow(self, _: None, lending: Lending, effect: object, host: HostProtocol, now_ms: int) -> None:
        spans = effect.spans if isinstance(effect, Granted | StopAdmitting | Ended) else ()
        table = host.view and host.view.tables.get(SHARD_TYPE)
        self._add(
            "Follow",
            effect=type(effect).__name__,
            shards={span.first + at: getattr(span, "fence", 0) for span in spans for at in range(span.count)},
            reason=effect.reason.value if isinstance(effect, Ended) else "",
            since=table.since if table else (),
            kept=set(lending.shards),
            lease_left_ms=host.lease_remaining_ms(now_ms),
        )

    def _after_record_poll(self, _: None, _lending: Lending, seen: int, holding: Container[int]) -> None:
        request, sent = _request.get()
        self._add("RecvPoll", request=request, poll=self._polls[sent], seen=seen, holding=holding)

    def _after_lend(self, valid_ms: int, lending: Lending, offer: Offer, _at_ms: int, _times: HandoffSettings) -> None:
        self._add("SendReply", request=_request.get()[0], number=lending.replies, offer=offer, valid_ms=valid_ms)

    def _after_void(self, *_: object) -> None:
        self._add("ObserveDeath")

    def _after_list_free(self, free: tuple[int, ...], lending: Lending, _now_ms: int) -> None:
        if lending.count_loans():
            self._add("ListFree", shards=set(free))

    # -- services --

    def _after_start_service(self, service: ServiceProcess, *_: object) -> None:
        self._processes[service.name] = service

    def _after_kill_service(self, _: None, _agents: Agents, service: ServiceProcess) -> None:
        if service.parent is not None:
            self._add("Die", service, service=service.name)

    def _after_build_poll(self, sent: SentPoll, service: ServiceProcess) -> None:
        self._polls[sent] = next(self._numbers)
        client, seen = _split_token(sent.poll.token)
        fields = {"client": client, "seen": seen, "holding": sent.poll.holding}
        self._add("SendPoll", service=service.name, poll=self._polls[sent], **fields)

    def _after_take(self, _: None, service: ServiceProcess, reply: Reply, _sent_ms: int) -> None:
        (client, number), left_ms = _split_token(reply.token), max(0, service.deadline_ms - service.now_ms())
        fields = {"client": client, "number": number, "fences": dict(service.fences), "left_ms": left_ms}
        self._add("RecvReply", service=service.name, **fields)

    def _after_drop_finished(self, _: None, service: ServiceProcess) -> None:
        self._add("Drop", service=service.name, fences=dict(service.fences))


def _surround(method: Callable[..., Any], around: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that calls `around` with the original and its arguments.

    The original is bound to those arguments, unless `around` gives it others.
    """
    return lambda *arguments: around(lambda *others: method(*(others or arguments)), *arguments)
