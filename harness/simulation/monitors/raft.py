"""The properties of Raft, checked on the logs of the embedded engine's replicas after each sync.

They are those of Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", figure 3. A checker
raises `PropertyViolation` in the step that breaks its property.
"""

from __future__ import annotations

from collections.abc import Sequence

from attrs import define, field

from callboard.consensus.pysyncobj_engine.core import CoreView
from callboard.consensus.pysyncobj_engine.journal import LogEntry
from harness.checkers.violation import PropertyViolation

LEADER = "leader"


@define(eq=False)
class ElectionSafety:
    """Checks that each term has at most one leader."""

    leaders: dict[int, str] = field(factory=dict)

    def observe(self, replica: str, view: CoreView) -> None:
        """Check that no other replica has led in this leader's term."""
        if view.role == LEADER:
            other = self.leaders.setdefault(view.term, replica)
            if other != replica:
                raise PropertyViolation("ElectionSafety", f"{other} and {replica} both lead in term {view.term}")


@define(eq=False)
class LeaderAppendOnly:
    """Checks that a leader never changes or removes its log entries, except by compaction."""

    def observe(self, replica: str, before: CoreView | None, view: CoreView) -> None:
        """Compare the logs of the same leader, in the same term, at two moments."""
        if before is None or not before.role == view.role == LEADER or before.term != view.term:
            return
        old, new = before.log, view.log
        skip = new[0][1] - old[0][1]
        kept = old[skip:] if skip > 0 else old
        if skip < 0 or len(new) < len(kept) or new[1 : len(kept)] != kept[1:]:
            raise PropertyViolation("LeaderAppendOnly", f"{replica} changed its log as leader of term {view.term}")


@define(eq=False)
class LogMatching:
    """Entries with the same index and term are the same in every log, and so are all entries before them."""

    known: dict[tuple[int, int], tuple[bytes, int]] = field(factory=dict)
    """(index, term) to (command, term of the entry before)."""
    cuts: int = 0
    """Number of log truncations observed."""

    def observe(self, replica: str, before: CoreView | None, view: CoreView) -> None:
        """Check the entries that this step added."""
        log = view.log
        first = 1
        if before is not None and before.log[0][1] == log[0][1]:
            common = min(len(before.log), len(log))
            if before.log[:common] == log[:common]:
                first = max(1, common)
            self.cuts += before.log[:common] != log[:common] or len(log) < len(before.log)
        for position in range(first, len(log)):
            command, index, term = log[position]
            found = (command, log[position - 1][2])
            if index != log[position - 1][1] + 1:
                raise PropertyViolation("LogMatching", f"the log of {replica} jumps to index {index}")
            if self.known.setdefault((index, term), found) != found:
                raise PropertyViolation(
                    "LogMatching", f"{replica} has a different entry {index} of term {term} than others had"
                )


@define(eq=False)
class LeaderCompleteness:
    """Checks that the log of every leader has all entries that were committed in earlier terms."""

    committed: dict[int, tuple[int, bytes, int]] = field(factory=dict)
    """index to (term of the entry, command, term in which it was first seen committed)."""
    checked: set[tuple[int, str]] = field(factory=set)

    def observe(self, replica: str, before: CoreView | None, view: CoreView) -> None:
        """Check that a new leader has all committed entries, then record newly committed ones."""
        if view.role == LEADER and (view.term, replica) not in self.checked:
            self.checked.add((view.term, replica))
            for index, (term, command, when) in self.committed.items():
                if when < view.term and not _holds(view.log, (command, index, term)):
                    raise PropertyViolation(
                        "LeaderCompleteness",
                        f"leader {replica} of {view.term} lacks committed entry {index} of term {term}",
                    )
        if before is not None and view.commit_index == before.commit_index:
            return
        base = view.log[0][1]
        for command, index, term in view.log[1 : view.commit_index - base + 1]:
            known = self.committed.get(index)
            if known is None:
                self.committed[index] = (term, command, view.term)
            elif known[:2] != (term, command):
                raise PropertyViolation(
                    "StateMachineSafety",
                    f"{replica} commits entry {index} of term {term}, already committed with term {known[0]}",
                )


def _holds(log: Sequence[LogEntry], entry: LogEntry) -> bool:
    """Return whether the entry is in the log, or at or below its first one, which may stand for a snapshot."""
    position = entry[1] - log[0][1]
    return position <= 0 or (position < len(log) and log[position] == entry)


@define(eq=False)
class Checkers:
    """All checkers of one group."""

    election: ElectionSafety = field(factory=ElectionSafety)
    append_only: LeaderAppendOnly = field(factory=LeaderAppendOnly)
    matching: LogMatching = field(factory=LogMatching)
    completeness: LeaderCompleteness = field(factory=LeaderCompleteness)
    views: dict[str, CoreView] = field(factory=dict)

    def on_started(self, replica: str) -> None:
        """Forget a replica's previous view after a restart."""
        self.views.pop(replica, None)

    def observe(self, replica: str, view: CoreView) -> None:
        """Run all checkers on a replica's current state."""
        if not view.log:
            raise PropertyViolation("LogMatching", f"the log of {replica} has become empty")
        before = self.views.get(replica)
        self.views[replica] = view
        self.election.observe(replica, view)
        self.append_only.observe(replica, before, view)
        self.matching.observe(replica, before, view)
        self.completeness.observe(replica, before, view)
