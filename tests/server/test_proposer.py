"""Tests the leader's proposer: outcomes, retries and ordering after an abandoned proposal."""

import asyncio
from typing import Any, cast

import pytest
from structlog.testing import capture_logs

from callboard.consensus.interface import ApplyResult, Engine, EngineLimits, NotApplied, OutcomeUnknown
from callboard.consensus.memory import MemoryEngine
from callboard.core.state.commands import CreateNamespace, OpenSession, RemoveTombstones, StartEpoch
from callboard.core.state.records import CommandResult, ResultCode
from callboard.server.failing_work import FailingWork
from callboard.server.proposer import ProposalLimits, Proposer
from callboard.server.state_machine import ReplicatedStateMachine

DONE = CommandResult(ResultCode.OK, number=7)


class ScriptedEngine:
    """A fake engine that responds to proposals with a fixed list of results and errors."""

    limits = EngineLimits()

    def __init__(self, *replies: ApplyResult | Exception) -> None:
        self.replies = list(replies)

    async def propose(self, _entry: bytes, *, timeout_ms: int) -> ApplyResult:
        assert timeout_ms > 0
        reply = self.replies.pop(0)
        if isinstance(reply, Exception):
            raise reply
        return reply


@pytest.mark.parametrize(
    ("replies", "position"),
    [
        ([ApplyResult(5, DONE)], 5),
        ([NotApplied("the queue is full"), ApplyResult(6, DONE)], 6),
        ([OutcomeUnknown("no answer"), ApplyResult(9, DONE)], 0),
        ([NotApplied("full"), OutcomeUnknown("no answer"), NotApplied("full"), ApplyResult(9, DONE)], 0),
    ],
)
async def test_log_position_is_omitted_after_unknown_outcome(replies: list[Any], position: int) -> None:
    engine = cast("Engine", ScriptedEngine(*replies))
    proposer = Proposer(engine, observe_latency_s=lambda _: None, limits=ProposalLimits(pause_ms=0))
    assert await proposer.propose_at(OpenSession()) == (DONE, position)


async def test_exhausted_retries_raise_outcome_unknown() -> None:
    engine = cast("Engine", ScriptedEngine(*[OutcomeUnknown("no answer")] * 5))
    proposer = Proposer(engine, observe_latency_s=lambda _: None, limits=ProposalLimits(pause_ms=0))
    with pytest.raises(OutcomeUnknown):
        await proposer.propose_at(OpenSession())


class SlowEngine(MemoryEngine):
    """An engine that holds commands back and raises `OutcomeUnknown` while `swallowing` is set."""

    swallowing = False

    def __init__(self, state_machine: ReplicatedStateMachine) -> None:
        super().__init__(state_machine)
        self.swallowed: list[bytes] = []

    async def propose(self, command: bytes, *, timeout_ms: int) -> ApplyResult:
        if self.swallowing:
            self.swallowed.append(command)
            raise OutcomeUnknown("no answer")
        return await super().propose(command, timeout_ms=timeout_ms)


async def test_an_abandoned_command_has_no_effect_after_a_later_one() -> None:
    state_machine = ReplicatedStateMachine()
    engine = SlowEngine(state_machine)
    await engine.start()
    limits = ProposalLimits(attempt_timeout_ms=1000, attempts_max=2, pause_ms=1)
    proposer = Proposer(engine, observe_latency_s=lambda _: None, limits=limits)
    await proposer.propose_unprotected(StartEpoch("only", "nonce"))
    await proposer.open()
    engine.swallowing = True
    with pytest.raises(OutcomeUnknown):
        await proposer.propose(CreateNamespace("late"))
    engine.swallowing = False
    await proposer.propose(CreateNamespace("next"))
    late = await engine.propose(engine.swallowed[0], timeout_ms=1000)
    assert isinstance(late.result, CommandResult)
    assert late.result.code is ResultCode.STALE_REQUEST
    assert set(state_machine.state.namespaces) == {"next"}
    await proposer.propose(CreateNamespace("third"))
    (session,) = state_machine.state.sessions.values()
    assert len(session.answers) == 1, "the session keeps results that will never be requested again"
    await engine.stop()


class SmallEngine(ScriptedEngine):
    """A scripted engine that limits commands to 1 KiB."""

    limits = EngineLimits(command_bytes=1024)


@pytest.mark.virtual_time
async def test_repeated_oversized_command_is_logged_as_error() -> None:
    failing = FailingWork()
    engine = cast("Engine", SmallEngine(ApplyResult(5, DONE)))
    proposer = Proposer(engine, observe_latency_s=lambda _: None, failing=failing)
    with capture_logs() as logs:
        for size in range(2000, 2200):
            with pytest.raises(NotApplied, match="the limit is 1024"):
                await proposer.propose(RemoveTombstones("shop", (1,) * size))
            assert len(failing.list_persistent()) == (size > 2000)
            await asyncio.sleep(0.1)
        assert [each["log_level"] for each in logs] == ["info", "error"]
        assert "RemoveTombstones in namespace shop: the command has 2" in failing.list_persistent()[0]
        await proposer.propose(RemoveTombstones("shop", (1,)))
    assert failing.list_persistent() == []
    assert logs[2]["event"] == "operation recovered"


@pytest.mark.virtual_time
async def test_a_persisting_transient_failure_becomes_an_error() -> None:
    failing, since_s = FailingWork(), asyncio.get_running_loop().time()
    with capture_logs() as logs:
        while not failing.list_persistent():
            failing.record_failure("ConfirmEpoch", "not committed within 3000 ms", passing=True)
            await asyncio.sleep(3)
    assert asyncio.get_running_loop().time() - since_s == 18
    assert [each["log_level"] for each in logs] == ["info", "error"]
    await asyncio.sleep(10)
    assert failing.list_persistent() == [], "the failure is still listed after the attempts stopped"
