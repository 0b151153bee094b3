"""Drives the replicated state directly by committing encoded commands in sequence."""

from collections.abc import Sequence
from typing import Any

from attrs import evolve

from callboard.core.state import commands, membership
from callboard.core.state.commands import (
    UNPROTECTED,
    Command,
    CommitHostBatch,
    CreateHostNamespace,
    CreateNamespace,
    OperatorRequest,
    Removal,
    Request,
    RequestId,
    StartEpoch,
    decode_request,
    encode_request,
)
from callboard.core.state.membership import apply
from callboard.core.state.records import CommandResult, ReplicatedState, ResultCode
from callboard.core.state.sidecar_records import SidecarRecord
from callboard.core.state.slot_records import HostMark, HostNamespace, HostRecord
from callboard.core.state.versions import Policy


class Log:
    """A log that starts with epoch 1 of replica r1, followed by the given commands."""

    def __init__(self, *commands: Command) -> None:
        self.state = ReplicatedState()
        self.add(StartEpoch("r1", "n1"), *commands)

    def add(
        self, *commands: Command, request_id: RequestId = UNPROTECTED, operator: OperatorRequest | None = None
    ) -> CommandResult:
        """Commit the commands, and return the last result."""
        for command in commands:
            entry = encode_request(Request(command, request_id, operator))
            self.state, result = apply(self.state, self.state.applied_index + 1, decode_request(entry))
        return result

    def assert_rejected(self, command: Command, code: ResultCode, words: str) -> None:
        """Assert that a command is rejected with `code` and `words`, and changes only the entry counters."""
        before = self.state
        result = self.add(command)
        assert (result.code, words in result.detail) == (code, True), result
        index, entries = before.applied_index, before.entries_applied
        assert evolve(self.state, applied_index=index, entries_applied=entries) == before, (
            f"a rejected command changed the state from {before} to {self.state}"
        )


def sidecar(**changes: Any) -> SidecarRecord:
    return evolve(SidecarRecord("h", "app", ("T",)), **changes)


def python_host(**changes: Any) -> HostRecord:
    return evolve(HostRecord("h", "h:1", ("T",), "p"), **changes)


def make_two_namespace_log() -> Log:
    """Return a log with the namespaces `dapr` (barrier) and `shop` (exclusive)."""
    return Log(CreateNamespace("dapr"), CreateHostNamespace("shop", Policy.EXCLUSIVE, 4))


class LogDriver(Log):
    """A log with the host namespace `shop`."""

    def __init__(self, policy: Policy = Policy.EXCLUSIVE) -> None:
        super().__init__(CreateHostNamespace("shop", policy, 4))

    @property
    def namespace(self) -> HostNamespace:
        return self.state.host_namespaces["shop"]

    def batch(self, *upserts: HostRecord, removed: str = "", marks: tuple[HostMark, ...] = ()) -> CommandResult:
        """Commit a batch in the current epoch. `removed` names a member to remove."""
        removals = (Removal(removed, self.incarnation(removed)),) if removed else ()
        return self.add(CommitHostBatch(self.state.epoch, "shop", upserts, removals, marks))

    def incarnation(self, name: str) -> int:
        return self.namespace.members[name].incarnation

    def owners(self, kind: str = "cart") -> tuple[int, ...]:
        return self.namespace.tables[kind].owners


def encode_entries(requests: Sequence[Command | Request]) -> list[bytes]:
    """Encode requests as log entries. A bare command becomes a request without an id."""
    return [commands.encode_request(each if isinstance(each, Request) else Request(each)) for each in requests]


def replay(log: Sequence[bytes]) -> tuple[ReplicatedState, list[str]]:
    """Apply the entries, and return the final state and each result's code and number."""
    state, replies = ReplicatedState(), []
    for index, entry in enumerate(log, start=1):
        state, result = membership.apply(state, index, commands.decode_request(entry))
        replies.append(f"{result.code.value} {result.number}")
    return state, replies
