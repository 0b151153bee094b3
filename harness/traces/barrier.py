"""Projects leader and model sidecar records onto BarrierDissemination.

README.md explains why the projection is sound.
"""

from collections.abc import Iterable

from attrs import Factory, define

from callboard.core.state.versions import Version
from harness.modelcheck.traces import Trace
from harness.traces.tracelines import NotProjectableError, Projection, Record

HOSTS = ("s0:80", "s1:80", "s2:80")


def project(records: list[Record], label: str) -> Trace:
    """Return the trace of one namespace. Raises NotProjectableError."""
    view = _Projection(_map_streams(records))
    for at, record in enumerate(records):
        view.following = records[at + 1] if at + 1 < len(records) else {}
        view.take(record)
    return Trace(label, tuple(view.lines))


Stream = tuple[int, int]
"""A leader's epoch and its number for the stream."""


def _map_streams(records: list[Record]) -> dict[Stream, int]:
    """Map each stream to the index of the Connect record that opened it."""
    waiting: dict[tuple[str, str], list[int]] = {}
    found = {}
    for at, record in enumerate(records):
        if record["event"] == "Connect":
            waiting.setdefault((record["host"], record["replica"]), []).append(at)
        elif record["event"] == "Attach":
            attempts = waiting[record["host"], record["process"]]
            found[record["epoch"], record["stream"]] = attempts[-1]
            attempts.clear()
    return found


@define
class _Session:
    """A host's stream. It is `open` until the trace shows that either side or the network closed it."""

    host: int
    number: int
    open: bool = True


@define
class _Projection(Projection):
    attempts: dict[Stream, int]
    following: Record = Factory(dict)
    """The next record, for lookahead."""
    at: int = -1
    epoch: int = 0
    connects: dict[int, Record] = Factory(dict)
    """The Connect records, by index."""
    sessions: dict[int, _Session] = Factory(dict)
    """Sessions by connection attempt."""
    present: dict[str, int] = Factory(dict)
    """The newest attempt of each host."""
    counts: dict[int, int] = Factory(dict)
    """The number of sessions of each host."""
    leaving: set[int] = Factory(set)
    proposed_leaves: set[int] = Factory(set)
    ordered_late: set[int] = Factory(set)
    """The epochs of leaders that sent orders after their successor took over."""
    cut: set[int] = Factory(set)
    """Streams closed by the round timeout. That step covers their closing."""

    def take(self, record: Record) -> None:
        """Project one record. A deposed leader's records are skipped, which is sound unless a sidecar obeys it."""
        self.at += 1
        if record["process"].startswith("replica"):
            if record.get("epoch", 0) >= self.epoch:
                self.dispatch("leader", record)
            elif record["event"] in {"StartRound", "Advance", "Push"}:
                self.ordered_late.add(record["epoch"])
        elif "host" in record:
            self.dispatch("host", record, HOSTS.index(record["host"]) + 1)

    def _to_numbers(self, names: Iterable[str]) -> set[int]:
        return {HOSTS.index(name) + 1 for name in names}

    # ---- sessions

    def _get_session(self, attempt: int) -> _Session:
        """Return an attempt's session, emitting Connect on first use: when its hello arrives or its stream ends."""
        if attempt not in self.sessions:
            host = HOSTS.index(self.connects[attempt]["host"]) + 1
            self.counts[host] = self.counts.get(host, 0) + 1
            self.sessions[attempt] = _Session(host, self.counts[host])
            self._emit_line("Connect", i=host, s=self.counts[host])
        return self.sessions[attempt]

    def _find_stream_session(self, record: Record) -> _Session:
        return self._get_session(self.attempts[record["epoch"], record["stream"]])

    def _break(self, session: _Session) -> None:
        """Emit Break when the first side notices that the stream has failed."""
        if session.open:
            session.open = False
            self._emit_line("Break", i=session.host, s=session.number)

    # ---- the leader

    def _leader_NewLeader(self, record: Record) -> None:
        if self.epoch:
            self._emit_line("NewLeader", v=_count(record), m=self._to_numbers(record["members"]))
        self.epoch, self.leaving = record["epoch"], set()
        for session in self.sessions.values():
            session.open = False

    def _leader_Attach(self, record: Record) -> None:
        session = self._find_stream_session(record)
        if any(each.host == session.host and each.number > session.number for each in self.sessions.values()):
            raise NotProjectableError("a hello arrives after a newer stream's hello")
        for each in self.sessions.values():
            if each.host == session.host and each is not session:
                each.open = False
        self.leaving.discard(session.host)
        self._emit_line("Attach", i=session.host, s=session.number)

    def _leader_StreamEnds(self, record: Record) -> None:
        session = self._find_stream_session(record)
        if record["stream"] in self.cut:
            self.cut.discard(record["stream"])
            session.open = False
        elif not (self.following.get("event") == "Attach" and self.following["host"] == record["host"]):
            # An unacknowledged push closes its stream, which the specification models as Break.
            self._break(session)
            self._emit_line("StreamEnds", i=session.host, s=session.number)

    def _leader_GraceEnds(self, record: Record) -> None:
        if record["hosts"]:
            self._emit_line("GraceEnds", m=self._to_numbers(record["hosts"]))

    def _leader_ProposeBatch(self, record: Record) -> None:
        joins, leaves = self._to_numbers(record["joins"]), self._to_numbers(record["leaves"])
        for host in sorted(leaves - self.leaving):
            self._emit_line("GiveUp", i=host)
        self.leaving |= leaves
        self.proposed_leaves = leaves
        self._emit_line("ProposeBatch", j=joins, d=leaves)

    def _leader_BatchFails(self, _record: Record) -> None:
        self._emit_line("BatchFails")

    def _leader_StartRound(self, record: Record) -> None:
        self.leaving -= self.proposed_leaves
        table = {"v": _count(record), "m": self._to_numbers(record["members"])}
        self._emit_line("StartRound", **table, p=self._to_numbers(record["hosts"]))

    def _leader_Push(self, record: Record) -> None:
        host = HOSTS.index(record["host"]) + 1
        self._emit_line("Push", i=host, v=_count(record), m=self._to_numbers(record["members"]))

    def _leader_RecvAck(self, record: Record) -> None:
        host = HOSTS.index(record["host"]) + 1
        self._emit_line("RecvAck", i=host, op=record["operation"], v=_count(record))

    def _leader_Advance(self, record: Record) -> None:
        self._emit_line("Advance", op=record["phase"], v=_count(record))

    def _leader_RoundTimeout(self, record: Record) -> None:
        self.cut = set(record["streams"])
        hosts = {self._find_stream_session({**record, "stream": each}).host for each in self.cut}
        self._emit_line("RoundTimeout", v=_count(record), c=hosts)

    # ---- sidecars

    def _host_SidecarStarts(self, _record: Record, host: int) -> None:
        self._emit_line("Start", i=host)

    def _host_Connect(self, record: Record, _host: int) -> None:
        self.present[record["host"]] = self.at
        self.connects[self.at] = record

    def _host_SessionEnds(self, record: Record, host: int) -> None:
        attempt = self.present.pop(record["host"], None)
        if attempt in self.attempts.values():
            assert attempt is not None
            session = self._get_session(attempt)
            self._break(session)
            self._emit_line("SessionEnds", i=host, s=session.number)

    def _host_TakeOrder(self, record: Record, host: int) -> None:
        attempt = self.present[record["host"]]
        if any(stream[0] in self.ordered_late and at == attempt for stream, at in self.attempts.items()):
            raise NotProjectableError("a sidecar follows a leader that does not know yet that it is deposed")
        took = {"i": host, "s": self._get_session(attempt).number, "v": _count(record)}
        if record["operation"] == "update":
            installed = Version.from_wire(record["installed"]).counter
            self._emit_line("RecvUpdate", **took, n=installed, m=self._to_numbers(record["members"]))
        else:
            self._emit_line("RecvLock" if record["operation"] == "lock" else "RecvUnlock", **took, b=record["locked"])

    def _host_Crash(self, record: Record, host: int) -> None:
        self.present.pop(record["host"], None)
        for session in self.sessions.values():
            session.open = session.open and session.host != host
        self._emit_line("Crash", i=host)


def _count(record: Record) -> int:
    return Version.from_wire(record["version"]).counter
