"""Tests the replicated state of both replica groups while a cluster moves between them."""

from __future__ import annotations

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
        """Commit these commands. Returns the code of the last answer."""
        return self.add(*commands).code

    def parts(self) -> list[TakeState]:
        """What a successor needs of this group, in three parts."""
        content, source = encode_state(self.state), digest(self.state)
        size = len(content) // 3 + 1
        return [TakeState(source, number, 3, content[number * size :][:size]) for number in range(3)]


def test_a_group_that_awaits_a_state_has_no_namespaces_that_the_state_could_replace() -> None:
    """A late command of a replica that was started without --await-restore."""
    new = Group(AwaitState("two"))
    assert new.code(SIDECARS) is ResultCode.CONFLICT
    assert new.state.is_new


def test_only_a_new_group_awaits_a_state_and_only_an_active_one_retires() -> None:
    assert Group().code(AwaitState("")) is ResultCode.CONFLICT, "the former group has to end for a name"
    assert Group(SIDECARS).code(AwaitState("two")) is ResultCode.CONFLICT
    assert Group().code(END) is ResultCode.CONFLICT
    assert Group(SIDECARS, END).state.epoch_holder == "", "its leader is deposed"


def test_a_group_accepts_only_a_state_addressed_to_it() -> None:
    new = Group(AwaitState("two"))
    for other in (Group(SIDECARS), Group(SIDECARS, EndGroup("three", ("h:1",)))):
        assert new.code(*other.parts()) is ResultCode.CONFLICT
        assert (new.state.is_new, new.state.arrived) == (True, ())


def test_a_group_cannot_retire_during_a_restore() -> None:
    group = Group(BeginRestore("backup", 1, 0, 1), SIDECARS)
    assert group.code(END) is ResultCode.CONFLICT
    assert group.code(CompleteRestore("backup"), END) is ResultCode.OK


def test_leaders_sessions_and_generation_of_the_new_group_stay_its_own() -> None:
    former = Group(AnnounceService(1, "r1", "old:1"), SIDECARS, END, StartEpoch("r2", "n2"), OpenSession())
    new = Group(AnnounceService(1, "r1", "new:1"), RaiseGeneration(7), AwaitState("two"), *[OpenSession()] * 2)
    new.state = evolve(new.state, feature_level=former.state.feature_level + 1)
    assert new.code(*former.parts()) is ResultCode.OK
    assert new.state.feature_level > former.state.feature_level, "older replicas could not read this log"
    assert new.state.leader_service == LeaderService("r1", "new:1")
    assert new.state.epoch_holder == "", "the next leader begins an epoch"
    assert (list(new.state.sessions), new.state.next_session) == ([1, 2], 3)
    assert new.state.generation == 7
    assert new.state.applied_index == new.state.entries_applied == 9, "positions are those of this log"


def test_the_final_state_arrives_intact_from_two_concurrent_commands() -> None:
    """Between them the former group got another leader, so that its state has other bytes."""
    former, new = Group(SIDECARS, END), Group(AwaitState("two"))
    first = former.parts()
    former.code(StartEpoch("r2", "n2"))
    second = former.parts()
    assert new.code(first[0], second[0], first[1]) is ResultCode.OK
    assert new.code(second[2]) is ResultCode.INVALID, "a mixture"
    assert new.code(second[2]) is ResultCode.CONFLICT, "all parts have to come again"
    assert new.code(*second) is ResultCode.OK
    assert new.code(*first) is ResultCode.CONFLICT, "taken twice"
    assert new.state.namespaces == former.state.namespaces
    assert new.state.epoch > former.state.epoch
