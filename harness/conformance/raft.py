"""Records of the embedded engine as lines of RaftMembership.

What a replica does after a change of its term that is not durable yet counts when that is. README.md says why
the projection is sound.
"""

from __future__ import annotations

from attrs import Factory, define

from harness.conformance.tracelines import NotProjectableError, Projection, Record
from harness.modelcheck.traces import Trace

REPLICAS = {"replica r1": "A", "replica r2": "B", "replica r3": "C"}
NOTHING = 1
"""The first entry of every journal, which the module's logs do not have."""
FIRST_OF_LEADER = ""
UNKNOWN = "?"
LINES_MAX = 220
"""TLC takes much longer for later lines, since the logs are part of each state."""

Entry = tuple[int, str]
"""Term, and what it is."""


def project(records: list[Record], label: str) -> Trace:
    """The trace of three replicas. Raises NotProjectableError."""
    view = _Projection()
    for record in records:
        if len(view.lines) >= LINES_MAX:
            break
        who = REPLICAS.get(record["process"])
        if who is not None:
            view.tell("take", record, who, view.books.setdefault(who, _Books()))
    return Trace(label, tuple(view.lines), {"reads": view.reads})


@define
class _Books:
    """One replica, as the trace describes it so far."""

    term: int = 0
    vote: str | None = None
    role: str = "follower"
    log: list[Entry] = Factory(list)
    synced: list[Entry] = Factory(list)
    applied: int = 0
    held: list[Record] = Factory(list)
    """What it did since its term changed and was not durable yet."""
    holds: bool = False


@define
class _Projection(Projection):
    books: dict[str, _Books] = Factory(dict)
    entries: dict[tuple[int, int, str], str] = Factory(dict)
    """What each entry is: by index, term and content."""
    reads: list[str] = Factory(list)

    # ---- now, or when the term that came before it is durable

    def _take_SetTerm(self, record: Record, who: str, books: _Books) -> None:
        books.holds = True
        self._hold(record, who, books)

    def _hold(self, record: Record, who: str, books: _Books) -> None:
        if books.holds:
            books.held.append(record)
        else:
            self.tell("on", record, who, books)

    _take_AddEntry = _take_ApplyEntry = _hold

    def _take_Sync(self, _record: Record, who: str, books: _Books) -> None:
        """All that is in the journal is durable now."""
        held, books.held, books.holds = books.held, [], False
        for record in held:
            self.tell("on", record, who, books)
        if books.log != books.synced:
            books.synced = list(books.log)
            self._line("Sync", r=who, n=len(books.log))

    def _on_SetTerm(self, record: Record, who: str, books: _Books) -> None:
        term, vote = record["term"], self._voted(record)
        if (term, vote) == (books.term, books.vote):
            return
        if vote == who:
            books.role = "candidate"
            self._line("Timeout", r=who, e=term)
        elif vote is not None:
            books.role = "follower"
            self._line("GrantVote", r=who, c=vote, e=term)
        else:
            books.role = "follower"
            self._line("RefuseVote", r=who, e=term)
        books.term, books.vote = term, vote

    def _voted(self, record: Record) -> str | None:
        return None if record["vote"] is None else REPLICAS[f"replica {record['vote']}"]

    def _on_AddEntry(self, record: Record, who: str, books: _Books) -> None:
        number, term = record["entry_index"] - NOTHING, record["term"]
        entry = (record["entry_index"], term, record["entry"])
        if record["leads"] and books.role != "leader":
            books.role = "leader"
            self.entries[entry] = FIRST_OF_LEADER
            books.log.append((term, FIRST_OF_LEADER))
            self._line("BecomeLeader", r=who, e=term, n=number)
        elif record["leads"]:
            read = f"d{len(self.reads) + 1}"
            self.reads.append(read)
            self.entries[entry] = read
            books.log.append((term, read))
            self._line("ReadCall", w=read)
            self._line("AppendBarrier", r=who, e=term, n=number, w=read)
        else:
            what = self.entries.get(entry, UNKNOWN)
            books.role = "follower"
            books.log[number - 1 :] = [(term, what)]
            self._line("RecvAppend", r=who, e=books.term, n=number, t=term, w=what)

    def _on_ApplyEntry(self, record: Record, who: str, books: _Books) -> None:
        index = record["entry_index"]
        number = index - NOTHING
        term = books.log[number - 1][0] if 0 < number <= len(books.log) else 0
        books.applied = number
        self._line("Apply", r=who, n=number, w=self.entries.get((index, term, record["entry"]), UNKNOWN))

    # ---- messages to others

    def _take_Acknowledge(self, record: Record, who: str, _books: _Books) -> None:
        if record["entry_index"] > NOTHING:
            self._line("Confirms", r=who, e=record["term"], n=record["entry_index"] - NOTHING)

    def _take_Committed(self, record: Record, who: str, books: _Books) -> None:
        number = record["entry_index"] - NOTHING
        read = books.log[number - 1][1] if 0 < number <= len(books.log) else UNKNOWN
        if read != FIRST_OF_LEADER:
            self._line("ReadAnswer", r=who, w=read)

    # ---- crashes

    def _take_StartReplica(self, record: Record, who: str, books: _Books) -> None:
        """A replica starts on what its disk kept, which shows how its last process ended."""
        kept = [(entry[1], self.entries.get(tuple(entry), UNKNOWN)) for entry in record["entries"][NOTHING:]]
        has = record["term"], self._voted(record), kept
        if has != (books.term, books.vote, books.synced):
            # The last write was on the disk though its sync had not returned.
            self._take_Sync(record, who, books)
        books.held, books.holds = [], False
        if books.log != books.synced:
            books.log = list(books.synced)
            self._line("LosePower", r=who, n=len(books.log))
        elif books.role != "follower" or books.applied:
            self._line("Kill", r=who)
        if has != (books.term, books.vote, books.log):
            raise NotProjectableError("a replica starts with something else than it had before a sync or after it")
        books.role, books.applied = "follower", 0
