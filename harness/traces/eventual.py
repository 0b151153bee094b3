"""Projects records of the `eventual` policy onto EventualDissemination.

The specification numbers incarnations per host. Here, an incarnation starts when its join commits. README.md explains
why the projection is sound.
"""

from attrs import Factory, define

from harness.modelcheck.traces import Trace
from harness.traces.exclusive import insert_lapses
from harness.traces.tracelines import UNKNOWN, NotProjectableError, Projection, Record

HOSTS = ("h1", "h2", "h3")
Life = tuple[int, int]
"""A host and its incarnation number in the specification."""


def project(records: list[Record], label: str) -> Trace:
    """Return the trace of one namespace. Raises NotProjectableError."""
    view = _Projection()
    for record in insert_lapses(records):
        view.take(record)
    return Trace(label, tuple(view.lines))


@define
class _Host:
    """A host's state in the trace so far.

    Attributes:
        isolated: It stopped serving after `max_isolation_ms` without contact.
        same: A reply that will end the isolation is in flight.
        serves: A Serves line was emitted since its table or isolation last changed.
        connected: Its last reply arrived less than `max_isolation_ms` ago.
    """

    up: bool = False
    life: int = 0
    installed: int = 0
    known: int = 0
    isolated: bool = False
    same: bool = False
    serves: bool = False
    connected: bool = False


@define
class _Projection(Projection):
    hosts: dict[int, _Host] = Factory(lambda: {at + 1: _Host() for at in range(len(HOSTS))})
    lives: dict[int, Life] = Factory(dict)
    """Maps the log's incarnations to the specification's."""
    over: set[int] = Factory(set)
    """Incarnations that have left, crashed or learned of their removal."""
    commits: list[Record] = Factory(list)
    """Commits that the leader has not observed yet."""
    versions: dict[int, int] = Factory(lambda: {0: 0})
    """Maps implementation versions to specification versions."""
    digests: dict[str, int] = Factory(dict)
    """Maps table digests to implementation versions."""
    version: int = 0
    epoch: int = 0
    """The latest leader's epoch in the log."""
    leaders: int = 0
    base: int = 0
    isolation: bool = False
    reports: set[tuple[int, int, int]] = Factory(set)
    """In-flight reports, as (host, life, version)."""
    rejected: set[Life] = Factory(set)
    renewed: dict[tuple[int, int], int] = Factory(dict)
    """The version that each renewal reported, by incarnation and renewal number."""
    asked: int = 0
    """The incarnation that requested a snapshot."""

    def take(self, record: Record) -> None:
        """Turn one record into lines."""
        event, who = record["event"], record.get("incarnation")
        if "index" in record:
            self.dispatch("applied", record)
        elif record["process"].startswith("replica"):
            self.dispatch("leader", self._require_newest_leader(record))
        elif who in self.lives and who not in self.over:
            host, life = self.lives[who]
            if self.hosts[host].life != life:
                raise NotProjectableError("two processes share a host name")
            self.dispatch("host", record, host, self.hosts[host])
            if event in {"LearnGone", "Deregister", "Crash"}:
                self.over.add(who)

    def _require_newest_leader(self, record: Record) -> Record:
        """Return the record, or raise NotProjectableError if it is a message from a deposed leader."""
        is_from_leader = record["event"] in {"SendTable", "SendReply", "RejectGone"}
        if is_from_leader and record["epoch"] < self.epoch:
            raise NotProjectableError("a deposed leader sends a message")
        return record

    def _map_version(self, wire: int) -> int:
        return self.versions.get(wire, UNKNOWN)

    # ---- the log, as the leader follows it

    def _applied_CreateNamespace(self, record: Record) -> None:
        self.versions[record["version"]] = 0
        self.isolation = record["max_isolation_ms"] > 0

    def _applied_Commit(self, record: Record) -> None:
        if record["version"] not in self.versions:
            self.commits.append(record)
            self.digests[record["digest"]] = record["version"]

    def _follow(self, up_to: int) -> None:
        """Emit one version per change in each batch. The intermediate versions are never sent."""
        while self.commits and self.commits[0]["version"] <= up_to:
            record = self.commits.pop(0)
            joined = {HOSTS.index(name) + 1: incarnation for incarnation, name in record["joined"]}
            for incarnation in record["left"]:
                host, life = self.lives[incarnation]
                if host not in joined:
                    self._emit_change("Remove", host, life)
            for host, incarnation in sorted(joined.items()):
                self._emit_join(host, incarnation)
            self.versions[record["version"]] = self.version

    def _emit_change(self, name: str, host: int, life: int) -> None:
        self.version += 1
        self._emit_line(name, i=host, k=life, v=self.version)

    def _emit_join(self, host: int, incarnation: int) -> None:
        state = self.hosts[host]
        if state.life in {life for who, life in self.lives.values() if who == host} or not state.up:
            self._emit_death(host)
            self._emit_start(host, "Start")
        self.lives[incarnation] = host, self.hosts[host].life
        self._report(host, 0)
        self._emit_change("Join", *self.lives[incarnation])
        self.reports.discard((*self.lives[incarnation], 0))
        self.hosts[host].known = 0

    def _emit_start(self, host: int, name: str) -> None:
        state = self.hosts[host]
        self.hosts[host] = _Host(up=True, life=state.life + 1, known=state.known)
        self._emit_line(name, i=host, k=state.life + 1)

    def _emit_death(self, host: int) -> None:
        state = self.hosts[host]
        if state.up:
            self._emit_line("Crash", i=host, k=state.life)
            self.hosts[host] = _Host(life=state.life, known=state.known)
            self.rejected = {each for each in self.rejected if each[0] != host}

    # ---- leaders

    def _leader_NewLeader(self, record: Record) -> None:
        """Emit a leader change and a compaction, since a new leader has no history before its initial version."""
        self.epoch, self.leaders = record["epoch"], self.leaders + 1
        self._follow(record["version"])
        if self.leaders > 1:
            self._emit_line("NewLeader", v=self.version, e=self.leaders)
            for state in self.hosts.values():
                state.known = self.version
            if self.base < self.version:
                self.base = self.version
                self._emit_line("Compact", v=self.base)

    def _leader_FollowLog(self, record: Record) -> None:
        if record["epoch"] == self.epoch:
            self._follow(record["version"])

    def _leader_RecvReport(self, record: Record) -> None:
        version, who = self._map_version(record["version"]), record["incarnation"]
        if record["by"] == "renewal":
            self.renewed[who, record["number"]] = version
            return
        host, life = self.lives[who]
        self.asked = who if record["by"] == "request" else 0
        self._report(host, version)
        if (host, life, version) not in self.reports:
            raise NotProjectableError("a report is delivered twice")
        self.reports.discard((host, life, version))
        self.hosts[host].known = version if version >= self.base else 0
        self._emit_line("RecvReport", i=host, k=life, v=version)

    def _leader_SendTable(self, record: Record) -> None:
        host, _ = self.lives[record["incarnation"]]
        state = self.hosts[host]
        for from_wire, to_wire in record["path"]:
            start, to = self._map_version(from_wire), self._map_version(to_wire)
            if from_wire == 0 and state.known < to:
                self._emit_line("SendSnapshot", i=host, v=to, q=self.asked == record["incarnation"])
                state.known = to
            elif from_wire != 0 and start != to:
                self._emit_line("SendDelta", i=host, f=start, v=to)
                state.known = to
        self.asked = 0

    def _leader_SendReply(self, record: Record) -> None:
        """Emit a reply, which ends the host's isolation regardless of its table version."""
        host, life = self.lives[record["incarnation"]]
        state, version = self.hosts[host], self.renewed[record["incarnation"], record["number"]]
        if self.isolation and state.up and state.life == life:
            self._report(host, version)
            if (host, life, version) in self.reports:
                self._emit_line("ReplyToRenewal", i=host, k=life, v=version)
                state.same = True

    def _leader_RejectGone(self, record: Record) -> None:
        """Emit the rejection of a removed incarnation, if it has a report in flight."""
        if record["incarnation"] not in self.lives:
            return
        host, life = self.lives[record["incarnation"]]
        if self.hosts[host].life == life:
            self._report(host, self.hosts[host].installed)
        versions = sorted(version for who, its, version in self.reports if (who, its) == (host, life))
        if versions:
            self.reports.discard((host, life, versions[0]))
            self.rejected.add((host, life))
            self._emit_line("RejectGone", i=host, k=life, v=versions[0])

    # ---- hosts

    def _report(self, host: int, version: int) -> None:
        """Emit a periodic report, if the version is still installed and no identical report is in flight."""
        state = self.hosts[host]
        if state.up and state.installed == version and (host, state.life, version) not in self.reports:
            self.reports.add((host, state.life, version))
            self._emit_line("SendReport", i=host, k=state.life, v=version)

    def _host_SendReport(self, record: Record, host: int, _states: _Host) -> None:
        self._report(host, self._map_version(record["version"]))

    def _host_SendRenewal(self, record: Record, host: int, _states: _Host) -> None:
        if self.isolation:
            self._report(host, self._map_version(record["version"]))

    def _host_Install(self, record: Record, host: int, state: _Host) -> None:
        version = self._map_version(record["version"])
        digest = self._map_version(self.digests.get(record["digest"], -1))
        table = {"v": version, "d": digest, "s": state.isolated}
        if state.installed != version:
            if record["from_version"] == 0:
                self._emit_line("RecvSnapshot", i=host, **table)
            else:
                self._emit_line("RecvDelta", i=host, f=self._map_version(record["from_version"]), **table)
            state.isolated = state.serves = False
        state.installed = version
        self._emit_isolation(host, state)

    _host_Start = _host_Install

    def _emit_isolation(self, host: int, state: _Host) -> None:
        """Emit Isolate for a disconnected host, unless it has no table and so serves nothing."""
        if self.isolation and state.up and state.installed and not state.isolated and not state.connected:
            state.isolated, state.serves = True, False
            self._emit_line("Isolate", i=host, k=state.life)

    def _host_LeaseRunsOut(self, _record: Record, host: int, state: _Host) -> None:
        state.connected = False
        self._emit_isolation(host, state)

    def _host_RecvReply(self, record: Record, host: int, state: _Host) -> None:
        state.connected = record["serve_until_ms"] > record["now_ms"]
        if not state.isolated or not state.connected:
            return
        if not state.same:
            raise NotProjectableError("two concurrent replies each end an isolation")
        state.isolated = state.same = state.serves = False
        self._emit_line("RecvSame", i=host, k=state.life)

    def _host_Admit(self, _record: Record, host: int, state: _Host) -> None:
        if not state.serves:
            state.serves = True
            self._emit_line("Serves", i=host, k=state.life)

    _host_Effect = _host_Admit

    def _host_LearnGone(self, _record: Record, host: int, state: _Host) -> None:
        """Restart a removed host. If it learned of its removal from a table, model that as a crash."""
        if (host, state.life) in self.rejected:
            self.rejected.discard((host, state.life))
            self._emit_start(host, "RecvGone")
        else:
            self._emit_death(host)

    def _host_Crash(self, _record: Record, host: int, _states: _Host) -> None:
        self._emit_death(host)

    _host_Deregister = _host_Crash
