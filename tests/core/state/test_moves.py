"""Tests the replicated state of both replica groups while a cluster moves between them."""

from attrs import evolve

from callboard.core.state.commands import (
    AnnounceService,
    AwaitState,
    BeginRestore,
    Command,
    CompleteRestore,
    CreateNamespace,
    EndGroup,
    OpenSession,
    RaiseGeneration,
    StartEpoch,
    TakeState,
)
from callboard.core.state.records import LeaderService, ResultCode
from callboard.core.state.snapshot import digest, encode_state
from tests.support.log_driver import Log

SIDECARS = CreateNamespace("sidecars")
END = EndGroup("two", ("h:1",))


class Group(Log):
    """The log of a group of replicas."""

    def code(self, *commands: Command) -> ResultCode:
        """Commit these commands, and return the result code of the last one."""
        return self.add(*commands).code

    def parts(self) -> list[TakeState]:
        """Return three commands that transfer this group's state to its successor."""
        content, source = encode_state(self.state), digest(self.state)
        size = len(content) // 3 + 1
        return [TakeState(source, number, 3, content[number * size :][:size]) for number in range(3)]


def test_group_awaiting_state_rejects_new_namespaces() -> None:
    """Replicas that await the state of a resized cluster must create no namespace, which the import would overwrite."""
    # A replica started without --await-restore may propose a namespace.
    new = Group(AwaitState("two"))
    assert new.code(SIDECARS) is ResultCode.CONFLICT
    assert new.state.is_new


def test_only_unused_group_awaits_state_and_only_used_group_retires() -> None:
    assert Group().code(AwaitState("")) is ResultCode.CONFLICT, "a group without a name was allowed to await a state"
    assert Group(SIDECARS).code(AwaitState("two")) is ResultCode.CONFLICT
    assert Group().code(END) is ResultCode.CONFLICT
    assert Group(SIDECARS, END).state.epoch_holder == "", "the retired group still has a leader"


def test_a_group_accepts_only_a_state_addressed_to_it() -> None:
    new = Group(AwaitState("two"))
    for other in (Group(SIDECARS), Group(SIDECARS, EndGroup("three", ("h:1",)))):
        assert new.code(*other.parts()) is ResultCode.CONFLICT
        assert (new.state.is_new, new.state.arrived) == (True, ())


def test_a_group_cannot_retire_during_a_restore() -> None:
    group = Group(BeginRestore("backup", 1, 0, 1), SIDECARS)
    assert group.code(END) is ResultCode.CONFLICT
    assert group.code(CompleteRestore("backup"), END) is ResultCode.OK


def test_state_import_keeps_new_groups_leader_sessions_and_generation() -> None:
    former = Group(AnnounceService(1, "r1", "old:1"), SIDECARS, END, StartEpoch("r2", "n2"), OpenSession())
    new = Group(AnnounceService(1, "r1", "new:1"), RaiseGeneration(7), AwaitState("two"), *[OpenSession()] * 2)
    new.state = evolve(new.state, feature_level=former.state.feature_level + 1)
    assert new.code(*former.parts()) is ResultCode.OK
    assert new.state.feature_level > former.state.feature_level, "the import lowered the feature level"
    assert new.state.leader_service == LeaderService("r1", "new:1")
    assert new.state.epoch_holder == "", "the import did not end the current epoch"
    assert (list(new.state.sessions), new.state.next_session) == ([1, 2], 3)
    assert new.state.generation == 7
    assert new.state.applied_index == new.state.entries_applied == 9, "the import changed the log position"


def test_concurrent_state_transfers_are_not_mixed() -> None:
    # The former group elects a new leader between two exports, so the exports differ.
    former, new = Group(SIDECARS, END), Group(AwaitState("two"))
    first = former.parts()
    former.code(StartEpoch("r2", "n2"))
    second = former.parts()
    assert new.code(first[0], second[0], first[1]) is ResultCode.OK
    assert new.code(second[2]) is ResultCode.INVALID, "parts of different exports were combined"
    assert new.code(second[2]) is ResultCode.CONFLICT, "parts of a failed transfer were kept"
    assert new.code(*second) is ResultCode.OK
    assert new.code(*first) is ResultCode.CONFLICT, "the state was imported twice"
    assert new.state.namespaces == former.state.namespaces
    assert new.state.epoch > former.state.epoch
