"""Compares the Raft journal with a list, with several changes before each write and repeated crashes."""

import errno
from collections.abc import Callable
from functools import partial
from random import Random

from attrs import astuple, evolve, frozen
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from callboard.consensus.disk import NoDescriptorError
from callboard.consensus.pysyncobj_engine.codec import KIND_NOTHING
from callboard.consensus.pysyncobj_engine.journal import Base, Journal, LogEntry, read_log
from harness.simulation.environment.disk import SimDisk, SimulatedCrash, no_fault
from tests.support.models import agree, agree_on_fields

CHANGES = st.lists(
    st.tuples(st.sampled_from(["append", "append", "truncate", "vote", "commit"]), st.integers(1, 3)), max_size=5
)
ERRORS = {"create": errno.EMFILE, "write": errno.ENOSPC, "sync": errno.EIO}
FAULTS = st.none() | st.integers(0, 4) | st.sampled_from(list(ERRORS))
"""A crash after this many disk operations, or the operation that fails."""
POWER_LOSSES = st.none() | st.integers(0, 100)
"""The seed that selects the surviving writes, or None if only the process is killed."""


@frozen
class Content:
    base: Base
    entries: tuple[LogEntry, ...]
    vote: tuple[int, str | None]


def read_content(journal: Journal) -> Content:
    return Content(journal.base, tuple(journal[:]), (journal.getCurrentTerm(), journal.getVotedForNodeId()))


class JournalMachine(RuleBasedStateMachine):
    """A completed write survives any crash. An interrupted one survives entirely or not at all."""

    def __init__(self) -> None:
        super().__init__()
        self.disk = SimDisk()
        self.journal = Journal.create(self.disk, "d1")
        self.current = self.durable = Content(Base(0, 0), ((KIND_NOTHING, 1, 0),), (0, None))
        self.committed = 1
        self.appended = 0

    def change(self, changes: list[tuple[str, int]]) -> None:
        for kind, count in changes:
            entries, vote = list(self.current.entries), self.current.vote
            last = entries[-1][1]
            match kind:
                case "append":
                    for index in range(last + 1, last + 1 + count):
                        self.appended += 1
                        entries.append((b"%200d" % self.appended, index, vote[0]))  # three entries exceed a sector
                        self.journal.add(*entries[-1])
                case "truncate":
                    del entries[len(entries) - min(count, last - self.committed) :]
                    self.journal.deleteEntriesFrom(len(entries))
                case "vote":
                    vote = (vote[0] + 1, None) if count == 1 else (vote[0], f"r{count}")
                    self.journal.setCurrentTerm(*vote)
                case _:
                    self.committed = min(last, self.committed + count)
                    self.journal.setRaftCommitIndex(self.committed)
            self.current = evolve(self.current, entries=tuple(entries), vote=vote)
            self.check_memory()

    @rule(changes=CHANGES, fault=FAULTS, power_loss=POWER_LOSSES)
    def sync(self, changes: list[tuple[str, int]], fault: int | str | None, power_loss: int | None) -> None:
        self.change(changes)
        self.write(self.journal.sync, self.current, fault, power_loss)

    @rule(changes=CHANGES, fault=FAULTS, power_loss=POWER_LOSSES)
    def compact(self, changes: list[tuple[str, int]], fault: int | str | None, power_loss: int | None) -> None:
        self.change(changes)
        kept = tuple(each for each in self.current.entries if each[1] >= self.committed - 1)
        base = next(Base(index, term) for _, index, term in kept if index == self.committed)
        rebase = partial(self.journal.rebase, base, keep_from=kept[0][1])
        self.write(rebase, Content(base, kept, self.current.vote), fault, power_loss)

    @rule(changes=CHANGES, fault=FAULTS, power_loss=POWER_LOSSES)
    def install(self, changes: list[tuple[str, int]], fault: int | str | None, power_loss: int | None) -> None:
        self.change(changes)
        base = Base(self.committed + 3, self.current.vote[0])
        entries = [(b"snapshot", index, base.term) for index in (base.index - 1, base.index)]
        install = partial(self.journal.install, base, entries)
        self.write(install, Content(base, tuple(entries), self.current.vote), fault, power_loss)

    @rule(changes=CHANGES, power_loss=POWER_LOSSES)
    def crash(self, changes: list[tuple[str, int]], power_loss: int | None) -> None:
        self.change(changes)
        self.restart({self.durable}, power_loss)

    def write(
        self, write: Callable[[], None], result: Content, fault: int | str | None, power_loss: int | None
    ) -> None:
        if isinstance(fault, int):
            self.disk.crash_after(fault)
        elif fault is not None:
            self.disk.fail_next(fault, ERRORS[fault])
        try:
            write()
        except NoDescriptorError:
            pass  # the replica continues, so nothing may have changed
        except SimulatedCrash, OSError:
            self.restart({self.durable, result}, power_loss)
        else:
            self.current = self.durable = result
            self.committed = max(self.committed, result.base.index)
            assert not self.journal.dirty
            agree("DurableMembership", "durable vote", self.journal.durable_vote, result.vote)
        self.disk.disarm()
        self.disk.fault = no_fault

    def restart(self, possible: set[Content], power_loss: int | None) -> None:
        self.disk.revive(power_lost=power_loss is not None, choice=Random(power_loss))
        self.journal = Journal.open(self.disk, "d1")
        self.current = self.durable = read_content(self.journal)
        assert self.current in possible, f"DurableMembership: a restart recovered {self.current}, not one of {possible}"
        # The commit index is a hint. It may fall back to the snapshot, but must never cover an uncommitted entry.
        base, committed = self.current.base.index, self.journal.getRaftCommitIndex()
        assert max(base, 1) <= committed <= max(base, self.committed), (
            f"the commit index is {committed}, expected {max(base, 1)} to {max(base, self.committed)}"
        )
        self.committed = committed

    @invariant()
    def check_memory(self) -> None:
        journal, entries = self.journal, self.current.entries
        found, expected = (astuple(each, recurse=False) for each in (read_content(journal), self.current))
        agree_on_fields("DurableMembership", "the journal in memory", ("base", "entries", "vote"), found, expected)
        agree("DurableMembership", "commit index", journal.getRaftCommitIndex(), self.committed)
        assert journal.dirty or self.current == self.durable, (
            f"the journal reports no unsynced change, but {self.current} differs from the durable {self.durable}"
        )
        assert journal.durable_vote in {None, self.durable.vote}, (
            f"durable vote: {journal.durable_vote} was never synced"
        )
        agree("DurableMembership", "entry_bytes", journal.entry_bytes, sum(len(command) for command, _, _ in entries))
        agree("DurableMembership", "entry_at", tuple(journal.entry_at(index) for _, index, _ in entries), entries)
        terms = [journal.term_at(index) for index in range(journal.first_index - 1, journal.last_index + 2)]
        agree("DurableMembership", "term_at", terms, [None, *(term for _, _, term in entries), None])

    @invariant()
    def check_file(self) -> None:
        expected = self.durable.base, list(self.durable.entries), False
        found = read_log(self.disk, "d1")
        agree_on_fields("DurableMembership", "the journal file", ("base", "entries", "torn frame"), found, expected)


JournalMachine.TestCase.settings = settings(stateful_step_count=20)
