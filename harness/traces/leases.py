"""Projects records of the `exclusive` policy onto Leases, for one incarnation and all leader epochs.

This needs true time and every clock's reading, which only the simulator has. README.md explains why the projection is
sound.
"""

from typing import Any

from attrs import Factory, define

from harness.modelcheck.traces import Trace
from harness.traces.tracelines import NotProjectableError, Projection, Record

UNIT = 100
"""Clock ticks per millisecond."""
PPM_PER_TICK = 1_000_000 // UNIT


def list_incarnations(records: list[Record]) -> list[int]:
    """Return the incarnations that joined, busiest first."""
    weight: dict[int, int] = {}
    worth = {"Welcomed": 1, "Gone": 60, "RecvReply": 1, "Effect": 1, "Cancel": 10, "RecvDeregistration": 10}
    for record in records:
        who = record.get("incarnation")
        if isinstance(who, int) and (who in weight or record["event"] == "Welcomed"):
            weight[who] = weight.get(who, 0) + worth.get(record["event"], 0)
    return sorted(weight, key=lambda who: (-weight[who], who))


def project(records: list[Record], who: int, label: str) -> Trace:
    """Return the trace of one incarnation. Raises NotProjectableError."""
    view = _Projection(who, records)
    for at, record in enumerate(records):
        view.take(at, record)
    clocks = {"host": view.host_start, "hostRate": view.host_rate, "starts": view.starts, "rates": view.rates}
    created = next(record for record in records if record["event"] == "CreateNamespace")
    settings = {key: created[key] for key in ("lease_ms", "drain_ms", "margin_ms", "rate_error_ppm")}
    return Trace(f"{label} incarnation {who}", tuple(view.lines), {"clocks": clocks, "settings": settings})


@define
class _Projection(Projection):
    who: int
    records: list[Record]
    host_start: int = 0
    host_rate: int = UNIT
    starts: list[int] = Factory(list)
    rates: list[int] = Factory(list)
    leaders: dict[int, int] = Factory(dict)
    rounds: dict[int, tuple[int, str]] = Factory(dict)
    """For each leader, the number and state of the round that includes this incarnation."""
    last_at: int = 0
    removal_at: int | None = None
    removal_by: int = 0
    following: tuple[str, int, int] | None = None
    """The actor type, slot and fencing token of the turn being traced."""
    answered: bool = False
    """Whether a reply has arrived since the last traced turn began."""
    deregistrations: set[int] = Factory(set)
    tombstone_removed: bool = False
    ended: bool = False

    def __attrs_post_init__(self) -> None:
        for record in self.records:
            if "clock_ms" in record:
                rate = round(record["clock_rate"] * UNIT)
                start = int(record["clock_ms"] * UNIT) - record["at"] * rate
                if record["event"] == "NewLeader":
                    self.leaders[record["epoch"]] = len(self.leaders) + 1
                    self.starts.append(start)
                    self.rates.append(rate)
                elif self._is_by_host(record):
                    self.host_start, self.host_rate = start, rate
        self._place_removal()

    def _place_removal(self) -> None:
        """Choose where CommitRemoval goes in the trace.

        In the specification, a leader sees a removal as it commits; in the code, it sees and acts on it later. The line
        therefore goes where the leader sees it, or right after the next epoch starts if that is earlier.

        Raises:
            NotProjectableError: A deposed leader replied to the host before it saw the removal.
        """
        commit = next((at for at, each in enumerate(self.records) if self.who in each.get("left", ())), None)
        if commit is None:
            return
        epoch = self.records[commit]["epoch"]
        later = list(enumerate(self.records))[commit:]
        seen = next(
            (at for at, each in later if self._is(each, "FollowLog", epoch) and self.who not in each["members"]), None
        )
        begun = next((at for at, each in later if each["event"] == "NewLeader"), None)
        if seen is not None and (begun is None or seen < begun):
            self.removal_at, self.removal_by = seen, epoch
        elif seen is None:
            if begun is not None:
                self.removal_at, self.removal_by = begun, self.records[begun]["epoch"]
        else:
            between = [each for at, each in later if at < seen and self._is(each, "SendReply", epoch)]
            if any(each["incarnation"] == self.who for each in between):
                raise NotProjectableError("a deposed leader replied between a removal and observing it")
            self.removal_at, self.removal_by = commit, epoch

    def _is_by_host(self, record: Record) -> bool:
        return record.get("incarnation") == self.who and str(record["process"]).startswith("host")

    @staticmethod
    def _is(record: Record, event: str, epoch: int) -> bool:
        return bool(record["event"] == event and record["epoch"] == epoch)

    # ---- lines

    def _emit_line_at(self, record: Record, name: str, **fields: Any) -> None:
        if record["at"] > self.last_at:
            self._emit_line("Tick", n=record["at"] - self.last_at)
            self.last_at = record["at"]
        self._emit_line(name, **fields)

    def take(self, at: int, record: Record) -> None:
        """Turn one record into lines."""
        event = record["event"]
        if event == "ConfirmRound":
            leader = self.leaders.get(record["of_epoch"], 0)
            number, state = self.rounds.get(leader, (0, ""))
            if state == "proposed":
                self.rounds[leader] = (number, "confirmed")
                self._emit_line_at(record, "ConfirmRound", r=leader)
        elif "namespace" in record and "index" not in record and record["process"].startswith("replica"):
            self.dispatch("leader", record, self.leaders[record["epoch"]])
        elif self._is_by_host(record) and not self.ended:
            self.dispatch("host", record, at)
        if at == self.removal_at:
            self._emit_line_at(record, "CommitRemoval", r=self.leaders[self.removal_by])

    # ---- the host

    def _host_SendRenewal(self, record: Record, _at: int) -> None:
        self._emit_line_at(record, "SendRenewal", k=record["number"], now=record["now_ms"])

    def _host_RecvReply(self, record: Record, _at: int) -> None:
        self.answered = True
        self._emit_line_at(record, "RecvReply", k=record["number"], b=record["base_ms"], now=record["now_ms"])

    def _host_Admit(self, record: Record, at: int) -> None:
        """Emit Admit for selected turns, one at a time.

        A turn is selected if it gets cancelled, or if it is the first since a renewal reply to have an effect.
        """
        key = self._grant(record)
        end = self._end_of(key, at) if self.following is None else ""
        if end == "Cancel" or (end == "Effect" and self.answered):
            self.following, self.answered = key, False
            self._emit_line_at(record, "Admit", now=record["now_ms"])

    def _end_of(self, key: tuple[str, int, int], at: int) -> str:
        for record in self.records[at + 1 :]:
            if record.get("incarnation") == self.who:
                if record["event"] in {"Crash", "Deregister", "Release", "Cancel"}:
                    return str(record["event"])
                if record["event"] == "Effect" and self._grant(record) == key:
                    return "Effect"
        return ""

    @staticmethod
    def _grant(record: Record) -> tuple[str, int, int]:
        return record["actor_type"], record["slot"], record["fence"]

    def _host_Effect(self, record: Record, _at: int) -> None:
        if self.following == self._grant(record):
            self.following = None
            self._emit_line_at(record, "Effect", now=record["now_ms"])
            self._emit_line_at(record, "EndTurn")

    def _host_Cancel(self, record: Record, _at: int) -> None:
        if self.following is not None:
            self.following = None
            self._emit_line_at(record, "Cancel", now=record["now_ms"])
            self._emit_line_at(record, "EndTurn")

    def _host_Deregister(self, record: Record, _at: int) -> None:
        self.ended = True
        self._emit_line_at(record, "Deregister")

    def _host_Crash(self, _record: Record, _at: int) -> None:
        self.ended = True

    # ---- leaders

    def _leader_NewLeader(self, record: Record, leader: int) -> None:
        self._emit_line_at(record, "StartEpoch", r=leader, e=leader, now=record["now_ms"])

    def _leader_ProposeRound(self, record: Record, leader: int) -> None:
        for who, number in record["items"]:
            if who == self.who:
                if leader in self.rounds:
                    self._emit_line_at(record, "EndRound", r=leader)
                self.rounds[leader] = (record["round"], "proposed")
                self._emit_line_at(record, "ProposeRound", r=leader, k=number)

    def _leader_SendReply(self, record: Record, leader: int) -> None:
        if record["incarnation"] == self.who:
            self._emit_line_at(record, "SendReply", r=leader, k=record["number"], now=record["now_ms"])

    def _leader_EndRound(self, record: Record, leader: int) -> None:
        if self.rounds.get(leader, (0, ""))[0] == record["round"]:
            del self.rounds[leader]
            self._emit_line_at(record, "EndRound", r=leader)

    def _leader_StepDown(self, record: Record, leader: int) -> None:
        self.rounds.pop(leader, None)
        self._emit_line_at(record, "StepDown", r=leader)

    def _leader_RecvDeregistration(self, record: Record, leader: int) -> None:
        if record["incarnation"] == self.who and leader not in self.deregistrations:
            self.deregistrations.add(leader)
            self._emit_line_at(record, "RecvDeregistration", r=leader)

    def _leader_Gone(self, record: Record, leader: int) -> None:
        if record["incarnation"] == self.who:
            action = "SaysGone" if self.tombstone_removed else "RemoveTombstone"
            self._emit_line_at(record, action, r=leader, now=record["now_ms"])
            self.tombstone_removed = True
