"""Projects records of the embedded Raft engine onto RaftMembership.

A replica's steps after a term change are deferred until the term is durable. README.md explains why the projection is
sound.
"""

from attrs import Factory, define

from harness.modelcheck.traces import Trace
from harness.traces.tracelines import NotProjectableError, Projection, Record

REPLICAS = {"replica r1": "A", "replica r2": "B", "replica r3": "C"}
INDEX_OFFSET = 1
"""The index offset: every journal starts with a placeholder entry that the specification's logs lack."""
FIRST_OF_LEADER = ""
UNKNOWN = "?"
LINES_MAX = 220
"""TLC takes much longer for later lines, since the logs are part of each state."""

Entry = tuple[int, str]
"""An entry's term and label."""


def project(records: list[Record], label: str) -> Trace:
    """Return the trace of three replicas. Raises NotProjectableError."""
    view = _Projection()
    for record in records:
        if len(view.lines) >= LINES_MAX:
            break
        who = REPLICAS.get(record["process"])
        if who is not None:
            view.dispatch("take", record, who, view.state.setdefault(who, _ReplicaState()))
    return Trace(label, tuple(view.lines), {"reads": view.reads})


@define
class _ReplicaState:
    """One replica, as the trace describes it so far."""

    term: int = 0
    vote: str | None = None
    role: str = "follower"
    log: list[Entry] = Factory(list)
    synced: list[Entry] = Factory(list)
    applied: int = 0
    held: list[Record] = Factory(list)
    """Records deferred until the new term is durable."""
    holds: bool = False


@define
class _Projection(Projection):
    state: dict[str, _ReplicaState] = Factory(dict)
    entries: dict[tuple[int, int, str], str] = Factory(dict)
    """Entry labels by index, term and content."""
    reads: list[str] = Factory(list)

    # ---- steps that wait for a durable term

    def _take_SetTerm(self, record: Record, who: str, state: _ReplicaState) -> None:
        state.holds = True
        self._hold(record, who, state)

    def _hold(self, record: Record, who: str, state: _ReplicaState) -> None:
        if state.holds:
            state.held.append(record)
        else:
            self.dispatch("on", record, who, state)

    _take_AddEntry = _take_ApplyEntry = _hold

    def _take_Sync(self, _record: Record, who: str, state: _ReplicaState) -> None:
        """Emit the deferred records, now that the journal is durable."""
        held, state.held, state.holds = state.held, [], False
        for record in held:
            self.dispatch("on", record, who, state)
        if state.log != state.synced:
            state.synced = list(state.log)
            self._emit_line("Sync", r=who, n=len(state.log))

    def _on_SetTerm(self, record: Record, who: str, state: _ReplicaState) -> None:
        term, vote = record["term"], self._get_vote(record)
        if (term, vote) == (state.term, state.vote):
            return
        if vote == who:
            state.role = "candidate"
            self._emit_line("Timeout", r=who, e=term)
        elif vote is not None:
            state.role = "follower"
            self._emit_line("GrantVote", r=who, c=vote, e=term)
        else:
            state.role = "follower"
            self._emit_line("RejectVote", r=who, e=term)
        state.term, state.vote = term, vote

    def _get_vote(self, record: Record) -> str | None:
        return None if record["vote"] is None else REPLICAS[f"replica {record['vote']}"]

    def _on_AddEntry(self, record: Record, who: str, state: _ReplicaState) -> None:
        number, term = record["entry_index"] - INDEX_OFFSET, record["term"]
        entry = (record["entry_index"], term, record["entry"])
        if record["leads"] and state.role != "leader":
            state.role = "leader"
            self.entries[entry] = FIRST_OF_LEADER
            state.log.append((term, FIRST_OF_LEADER))
            self._emit_line("BecomeLeader", r=who, e=term, n=number)
        elif record["leads"]:
            read = f"d{len(self.reads) + 1}"
            self.reads.append(read)
            self.entries[entry] = read
            state.log.append((term, read))
            self._emit_line("ReadCall", w=read)
            self._emit_line("AppendBarrier", r=who, e=term, n=number, w=read)
        else:
            what = self.entries.get(entry, UNKNOWN)
            state.role = "follower"
            state.log[number - 1 :] = [(term, what)]
            self._emit_line("RecvAppend", r=who, e=state.term, n=number, t=term, w=what)

    def _on_ApplyEntry(self, record: Record, who: str, state: _ReplicaState) -> None:
        index = record["entry_index"]
        number = index - INDEX_OFFSET
        term = state.log[number - 1][0] if 0 < number <= len(state.log) else 0
        state.applied = number
        self._emit_line("Apply", r=who, n=number, w=self.entries.get((index, term, record["entry"]), UNKNOWN))

    # ---- messages to others

    def _take_Acknowledge(self, record: Record, who: str, _states: _ReplicaState) -> None:
        if record["entry_index"] > INDEX_OFFSET:
            self._emit_line("Confirms", r=who, e=record["term"], n=record["entry_index"] - INDEX_OFFSET)

    def _take_Committed(self, record: Record, who: str, state: _ReplicaState) -> None:
        number = record["entry_index"] - INDEX_OFFSET
        read = state.log[number - 1][1] if 0 < number <= len(state.log) else UNKNOWN
        if read != FIRST_OF_LEADER:
            self._emit_line("ReadReply", r=who, w=read)

    # ---- crashes

    def _take_StartReplica(self, record: Record, who: str, state: _ReplicaState) -> None:
        """Infer how the previous process ended from what survived on disk."""
        kept = [(entry[1], self.entries.get(tuple(entry), UNKNOWN)) for entry in record["entries"][INDEX_OFFSET:]]
        has = record["term"], self._get_vote(record), kept
        if has != (state.term, state.vote, state.synced):
            # The last write was on the disk though its sync had not returned.
            self._take_Sync(record, who, state)
        state.held, state.holds = [], False
        if state.log != state.synced:
            state.log = list(state.synced)
            self._emit_line("LosePower", r=who, n=len(state.log))
        elif state.role != "follower" or state.applied:
            self._emit_line("Kill", r=who)
        if has != (state.term, state.vote, state.log):
            raise NotProjectableError("a replica recovers a state that matches neither side of its last sync")
        state.role, state.applied = "follower", 0
