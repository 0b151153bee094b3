"""Proposes commands with at-most-once semantics, by retrying under the same request ID."""

import asyncio
from collections.abc import Callable

from attrs import frozen

from callboard.consensus.interface import Engine, NotApplied, NotLeader, OutcomeUnknown, ProposalError
from callboard.core.fitness import CommitTimer
from callboard.core.state.commands import (
    UNPROTECTED,
    Command,
    OpenSession,
    OperatorRequest,
    Request,
    RequestId,
    encode_request,
)
from callboard.core.state.records import CommandResult, ResultCode
from callboard.core.state.tracing import TraceSink
from callboard.server.failing_work import FailingWork


@frozen
class ProposalLimits:
    """Timeout and retry policy for proposals."""

    attempt_timeout_ms: int = 3000
    attempts_max: int = 5
    pause_ms: int = 50


class Proposer:
    """Proposes the commands of one leader epoch, in one session with ascending sequence numbers."""

    def __init__(
        self,
        engine: Engine,
        *,
        observe_latency_s: Callable[[float], None],
        limits: ProposalLimits | None = None,
        failing: FailingWork | None = None,
        commits: CommitTimer | None = None,
        trace: TraceSink | None = None,
    ) -> None:
        self._engine = engine
        self._observe_latency_s = observe_latency_s
        self._limits = limits or ProposalLimits()
        self.failing = failing or FailingWork()
        self._commits = commits or CommitTimer()
        self._trace = trace
        self._session = 0
        self._next_sequence = 1
        self._unanswered: set[int] = set()

    # @spec: tla/membership/RaftMembership.tla::SubmitExpiry
    async def open(self) -> None:
        """Open the session that deduplicates later proposals, or raise ProposalError."""
        result = await self.propose_unprotected(OpenSession())
        self._session = result.number

    async def propose_unprotected(self, command: Command) -> CommandResult:
        """Propose a command that is safe to apply twice, without deduplication. Raise ProposalError on failure."""
        return (await self._propose_with_retries(Request(command, UNPROTECTED)))[0]

    async def propose(self, command: Command) -> CommandResult:
        """Propose a command like `propose_at`, returning only its result."""
        return (await self.propose_at(command))[0]

    # @spec: tla/membership/Membership.tla::Call, Reply
    # @spec: tla/membership/RaftMembership.tla::Call
    async def propose_at(self, command: Command, operator: OperatorRequest | None = None) -> tuple[CommandResult, int]:
        """Propose a command, which takes effect at most once despite retries.

        Args:
            command: The command to commit.
            operator: The admin request under which to record the result, if any.

        Returns:
            The result and its log index. The index is 0 if an earlier attempt may have been applied.

        Raises:
            NotApplied: The command definitely had no effect.
            OutcomeUnknown: The command may have taken effect, or still may. It can no longer do so once a command is
                applied that was proposed after this call and all earlier ones had finished.
        """
        sequence = self._next_sequence
        self._next_sequence += 1
        self._unanswered.add(sequence)
        identity = RequestId(self._session, sequence, min(self._unanswered))
        if self._trace is not None:
            asked = {"session": self._session, "sequence": sequence, "command": type(command).__name__}
            self._trace("Call", asked)
        try:
            result, index = await self._propose_with_retries(Request(command, identity, operator))
        finally:
            # An abandoned request is never retried, so its result need not be kept. A later command supersedes it
            # unless an earlier request is still open (SessionOrder in tla/).
            self._unanswered.discard(sequence)
        if result.code is ResultCode.EXPIRED_SESSION:
            raise NotApplied(f"session {self._session} expired before its request {sequence}")
        if self._trace is not None and result.succeeded:
            self._trace("Reply", {"session": self._session, "sequence": sequence})
        return result, index

    def rejected(self, command: Command, result: CommandResult) -> None:
        """Record that `apply` rejected one of the leader's own commands."""
        self.failing.record_failure(_describe_work(command), result.detail, passing=False)

    # @spec: tla/membership/RaftMembership.tla::Submit
    async def _propose_with_retries(self, request: Request) -> tuple[CommandResult, int]:
        """Return the result and its log index, which is 0 if an earlier attempt may have been applied."""
        entry, work = encode_request(request), _describe_work(request.command)
        limits, entry_bytes = self._limits, self._engine.limits.command_bytes
        if len(entry) > entry_bytes:
            too_large = NotApplied(f"the command has {len(entry)} bytes, the limit is {entry_bytes}")
            self.failing.record_failure(work, str(too_large), passing=False)
            raise too_large
        unknown: OutcomeUnknown | None = None
        for attempt in range(1, limits.attempts_max + 1):
            started = asyncio.get_running_loop().time()
            self._commits.start()
            try:
                applied = await self._engine.propose(entry, timeout_ms=limits.attempt_timeout_ms)
            except OutcomeUnknown as error:
                unknown = error
                self._commits.record_miss()
                self.failing.record_failure(work, f"the outcome is unknown: {error}", passing=True)
            except asyncio.CancelledError:
                self._commits.record_miss()  # triggers a retest; nothing else would stop an idle leader's timer
                raise
            except NotLeader:
                break
            except NotApplied as error:
                self._commits.record_miss(str(error))
                self.failing.record_failure(work, str(error), passing=True)
                if attempt == limits.attempts_max and unknown is None:
                    raise
            else:
                latency_s = asyncio.get_running_loop().time() - started
                self._observe_latency_s(latency_s)
                self._commits.record_commit(latency_s)
                if not isinstance(applied.result, CommandResult):
                    raise ProposalError(f"apply at position {applied.index} returned {applied.result!r}")
                if applied.result.succeeded:
                    self.failing.record_success(work)
                return applied.result, applied.index if unknown is None else 0
            if attempt < limits.attempts_max:
                await asyncio.sleep(limits.pause_ms / 1000)
        if unknown is not None:
            raise unknown
        raise NotLeader(self._engine.leadership().leader)


def _describe_work(command: Command) -> str:
    """Name a command for failure reports."""
    namespace: str = getattr(command, "namespace", "")
    return type(command).__name__ + (f" in namespace {namespace}" if namespace else "")
