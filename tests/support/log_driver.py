"""Drives the replicated state directly by committing encoded commands in sequence."""

from __future__ import annotations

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
    """A log that begins with epoch 1 of replica r1 and some commands."""

    def __init__(self, *commands: Command) -> None:
        self.state = ReplicatedState()
        self.add(StartEpoch("r1", "n1"), *commands)

    def add(
        self, *commands: Command, request_id: RequestId = UNPROTECTED, operator: OperatorRequest | None = None
    ) -> CommandResult:
        """Commit these commands. Returns the last answer."""
        for command in commands:
            entry = encode_request(Request(command, request_id, operator))
            self.state, result = apply(self.state, self.state.applied_index + 1, decode_request(entry))
        return result

    def rejected(self, command: Command, code: ResultCode, words: str) -> None:
        """The command is refused with these words and changes nothing but the count of entries."""
        before = self.state
        result = self.add(command)
        assert (result.code, words in result.detail) == (code, True), result
        index, entries = before.applied_index, before.entries_applied
        assert evolve(self.state, applied_index=index, entries_applied=entries) == before


def sidecar(**changes: Any) -> SidecarRecord:
    return evolve(SidecarRecord("h", "app", ("T",)), **changes)


def python_host(**changes: Any) -> HostRecord:
    return evolve(HostRecord("h", "h:1", ("T",), "p"), **changes)


def two_namespaces() -> Log:
    """A log with namespaces `dapr` (barrier) and `shop` (exclusive)."""
    return Log(CreateNamespace("dapr"), CreateHostNamespace("shop", Policy.EXCLUSIVE, 4))


class LogDriver(Log):
    """A log with the host namespace `shop`."""

    def __init__(self, policy: Policy = Policy.EXCLUSIVE) -> None:
        super().__init__(CreateHostNamespace("shop", policy, 4))

    @property
    def namespace(self) -> HostNamespace:
        return self.state.host_namespaces["shop"]

    def batch(self, *upserts: HostRecord, removed: str = "", marks: tuple[HostMark, ...] = ()) -> CommandResult:
        """Commit a batch of the leader. `removed`: the name of a member."""
        removals = (Removal(removed, self.incarnation(removed)),) if removed else ()
        return self.add(CommitHostBatch(self.state.epoch, "shop", upserts, removals, marks))

    def incarnation(self, name: str) -> int:
        return self.namespace.members[name].incarnation

    def owners(self, kind: str = "cart") -> tuple[int, ...]:
        return self.namespace.tables[kind].owners


def encoded(requests: Sequence[Command | Request]) -> list[bytes]:
    """Log entries. A command by itself is a request without an id."""
    return [commands.encode_request(each if isinstance(each, Request) else Request(each)) for each in requests]


def replay(log: Sequence[bytes]) -> tuple[ReplicatedState, list[str]]:
    """The state after all entries, and the code and number of each answer."""
    state, replies = ReplicatedState(), []
    for index, entry in enumerate(log, start=1):
        state, result = membership.apply(state, index, commands.decode_request(entry))
        replies.append(f"{result.code.value} {result.number}")
    return state, replies
