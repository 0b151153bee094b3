"""Projects the records of `agent_runs` to lines of TraceLentLease, for one shard on one machine."""

import itertools
from collections import Counter

from attrs import Factory, define

from harness.modelcheck.traces import Trace
from harness.traces.tracelines import UNKNOWN, NotProjectableError, Projection, Record

LINES_MAX = 800
"""TLC keeps all polls in each state."""


def list_projections(records: list[Record]) -> list[tuple[str, int]]:
    """Return the machines with their shards, those that came and went most often first."""
    follows = (record for record in records if record["event"] == "Follow")
    counts = Counter((each["process"], shard) for each in follows for shard in each["shards"])
    return [place for place, _ in counts.most_common()]


def project(records: list[Record], machine: str, shard: int, label: str) -> Trace:
    """Return the trace of a shard on a machine. Raises NotProjectableError."""
    fences = sorted({each["shards"][shard] for each in records if _is_grant(each, shard)})
    services = [name for name in records[-1]["clocks"] if str(name).startswith(f"{machine}/")]
    view = _Projection(shard, {fence: rank for rank, fence in enumerate(fences, start=1)}, services)
    for record in itertools.takewhile(lambda _: len(view.lines) < LINES_MAX, records):
        if record["process"] == machine:
            view.take(record)
        elif _is_grant(record, shard):
            view.serve_elsewhere(record)
    constants = {"clients": len(services), "connections": view.connections_used}
    return Trace(f"{label}, shard {shard} on {machine}", view.lines, constants)


def _is_grant(record: Record, shard: int) -> bool:
    return record["event"] == "Follow" and record["effect"] == "Granted" and shard in record["shards"]


@define
class _Projection(Projection):
    """Follows `grant`, `leaseLeft` and `life` of the specification, which decide each record's action."""

    shard: int
    ranks: dict[int, int]
    services: list[str]
    grant: str = "none"
    lease_left_ms: int = 0
    life: int = 1
    agent: int | None = None
    """The process whose clock is the agent's."""
    clocks: dict[int | str, int] = Factory(dict)
    lives: dict[str, int] = Factory(lambda: {"": 0})
    """The life in which each client got its token."""
    polls: dict[int, Record] = Factory(dict)
    open_polls: dict[str, int] = Factory(dict)
    """By service."""
    holders: set[str] = Factory(set)
    dead: set[str] = Factory(set)
    connections: dict[int, int] = Factory(dict)
    """By request."""
    connections_used: int = 1

    def take(self, record: Record) -> None:
        """Add the lines of one of the machine's records."""
        if record["event"] not in {"Answered", "ListFree"}:
            self._tick(record)
        self.agent = record["agent"]
        self.dispatch("take", record)

    def serve_elsewhere(self, record: Record) -> None:
        """Add the lines of another machine's grant."""
        self._tick(record)
        self._emit_line("ServeElsewhere", fence=self.ranks[record["shards"][self.shard]])

    def _tick(self, record: Record) -> None:
        before, self.clocks = self.clocks, record["clocks"]
        gain, *gains = (self.clocks[key] - before[key] if key in before else 0 for key in (self.agent, *self.services))
        if gain or any(gains):
            self._emit_line("Tick", gain=gain, gains=gains)
            self.lease_left_ms = max(0, self.lease_left_ms - gain)
        if not self.lease_left_ms:
            self.grant = "lapsed" if self.grant in {"serving", "lapsed"} else "none"

    def _client(self, service: str) -> int:
        return self.services.index(service) + 1

    def _rank(self, fences: dict[int, int]) -> int:
        return self.ranks.get(fences[self.shard], UNKNOWN) if self.shard in fences else 0

    # -- the agent --

    def _take_Follow(self, record: Record) -> None:
        effect = record["effect"] if self.shard in record["shards"] else ""
        if effect == "Ended" and record["reason"] != "released":
            self._abandon_if({"serving", "draining"})  # unless the lease has ended, and with it the grant
        self._renew(record["lease_left_ms"])
        if effect == "Granted":
            self._emit_line("Accept", fence=self._rank(record["shards"]))
            self.grant = "serving"
        elif effect == "StopAdmitting" or (self.grant == "lapsed" and self.shard not in record["kept"]):
            self._emit_line("Withdraw")
            self.grant = "draining" if effect == "StopAdmitting" else "none"
        elif effect == "Ended" and record["reason"] == "released":
            self._emit_line("Release")
            self.grant = "none"

    def _renew(self, left_ms: int) -> None:
        """A new incarnation's lease is omitted while that of an abandoned grant runs."""
        if left_ms > self.lease_left_ms and self.grant != "abandoned":
            self._emit_line("Renew", left=left_ms)
            self.lease_left_ms = left_ms

    def _abandon_if(self, grants: set[str], action: str = "Abandon") -> None:
        if self.grant in grants:
            self._emit_line(action)
            self.grant = "none" if self.grant in {"none", "lapsed"} else "abandoned"

    def _take_EndSession(self, _record: Record) -> None:
        self._abandon_if({"serving", "draining", "lapsed"})
        self._emit_line("EndSession")
        self.life += 1

    def _take_Restart(self, _record: Record) -> None:
        self._abandon_if({self.grant}, "Restart")
        self.life, self.connections = self.life + 1, {}

    def _take_ObserveDeath(self, _record: Record) -> None:
        self._emit_line("ObserveDeath")

    def _is_open(self, poll: int) -> bool:
        return poll in self.open_polls.values()

    def _take_IssueToken(self, record: Record) -> None:
        self.lives[record["client"]] = self.life
        if self._is_open(record["poll"]):
            self._emit_line("IssueToken", c=self._client(self.polls[record["poll"]]["service"]))
            self.polls[record["poll"]]["issued_in"] = self.life

    def _take_RecvPoll(self, record: Record) -> None:
        sent = self.polls[record["poll"]]
        connection = next(each for each in itertools.count(1) if each not in self.connections.values())
        self.connections[record["request"]] = connection
        self.connections_used = max(self.connections_used, connection)
        self._emit_line(
            "RecvPoll",
            k=connection,
            c=self._client(sent["service"]),
            life=self.lives[sent["client"]],
            seen=record["seen"],
            holding=self.shard in record["holding"],
            isOpen=self._is_open(record["poll"]),
        )

    def _take_Answered(self, record: Record) -> None:
        self.connections.pop(record["request"], None)

    def _take_SendReply(self, record: Record) -> None:
        offer = record["offer"]
        kind = "serve" if self.shard in offer.shards else "release" if self.shard in offer.release else "nothing"
        left_ms = 0 if kind == "nothing" else max(0, offer.until_ms - self.clocks[record["agent"]])
        if kind == "release" and self.grant == "none" and not left_ms:
            raise NotProjectableError("a reply lists a withdrawn shard, without validity, just after the lease's end")
        self._emit_line(
            "SendReply",
            k=self.connections[record["request"]],
            number=record["number"],
            offer=kind,
            fence=self._rank({**offer.release, **offer.shards}),
            left=left_ms,
            valid=0 if kind == "nothing" else record["valid_ms"],
        )

    # -- the services --

    def _take_SendPoll(self, record: Record) -> None:
        self.polls[record["poll"]], self.open_polls[record["service"]] = dict(record), record["poll"]
        self._emit_line("SendPoll", c=self._client(record["service"]))

    def _take_RecvReply(self, record: Record) -> None:
        service, life = record["service"], self.lives[record["client"]]
        sent = self.polls[self.open_polls[service]]
        if (record["client"], record["number"]) == (sent["client"], sent["seen"]):
            return  # the reply after a session's end only repeats the token, and its `Drop` follows
        if sent.get("issued_in", life) != life:
            raise NotProjectableError("a poll and its copy get tokens of different lives")
        fence = self._rank(record["fences"])
        left_ms = record["left_ms"] if fence else 0
        self._emit_line("RecvReply", c=self._client(service), number=record["number"], fence=fence, left=left_ms)
        del self.open_polls[service]
        self.holders = self.holders | {service} if fence else self.holders - {service}

    def _take_Drop(self, record: Record) -> None:
        if record["service"] in self.holders and self.shard not in record["fences"]:
            self.holders.remove(record["service"])
            self._emit_line("Drop", c=self._client(record["service"]))

    def _take_Die(self, record: Record) -> None:
        if record["service"] not in self.dead:
            self.dead.add(record["service"])
            self.open_polls.pop(record["service"], None)
            self._emit_line("Die", c=self._client(record["service"]))
