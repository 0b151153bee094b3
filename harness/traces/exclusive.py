"""Projects records of the `exclusive` policy onto ExclusiveHandoff, one slot at a time.

Versions, fencing tokens and epochs are renumbered consecutively, preserving their order. The specification changes one
member per step, so a batch is split into single joins and removals. The slot's move is attached to the step in which
the specification allows it. README.md explains why the projection is sound.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import Any

from attrs import Factory, define, field

from harness.modelcheck.traces import Trace
from harness.traces.tracelines import UNKNOWN, NotProjectableError, Projection, Record

TURN_EVENTS = {"Admit", "Effect", "StoreAccepts", "StoreRejects"}


def list_projections(records: list[Record], namespace: str) -> list[tuple[str, int]]:
    """Return the namespace's slots that ever had an owner, busiest first. Those with retained actors come last."""
    retaining = {(kind, slot) for record in records for kind, slot in _list_retaining(record)}
    changes: dict[tuple[str, int], int] = {}
    for record in records:
        if record.get("namespace") == namespace and record["event"] in {"Commit", "RaiseFence", "ApplyConfirm"}:
            for kind, slot, *_ in record["slots"]:
                changes[kind, slot] = changes.get((kind, slot), 0) + 2
        elif record["event"] in TURN_EVENTS and (record["actor_type"], record["slot"]) in changes:
            changes[record["actor_type"], record["slot"]] += 1
    return sorted(changes, key=lambda key: (key in retaining, -changes[key], key))


def _list_retaining(record: Record) -> list[tuple[str, int]]:
    """Return the slots in which a record shows retained actors."""
    spans = record["slots"] if record["event"] == "Retain" else ()
    return [(kind, slot) for kind, slot, _, *actor_ids in spans if actor_ids]


def select_spans(spans: Iterable[list[Any]], kind: str, slot: int) -> list[list[Any]]:
    """Return the [actor type, first, count, ...] spans that contain a slot."""
    return [each for each in spans if each[0] == kind and each[1] <= slot < each[1] + each[2]]


def check_is_projectable(records: list[Record], namespace: str) -> None:
    """Raise NotProjectableError if the namespace waits for the hosts of another cluster."""
    joined: set[int] = set()
    for record in records:
        if record.get("namespace") == namespace and record["event"] in {"CreateNamespace", "Commit"}:
            joined.update(who for who, _ in record.get("joined", ()))
            if not joined.issuperset(record["tombstones"]):
                raise NotProjectableError("the namespace has a tombstone for a previous cluster's hosts")


def project(records: list[Record], namespace: str, kind: str, slot: int, label: str) -> Trace:
    """Return the trace of one slot, until a host retains one of its actors. Raises NotProjectableError."""
    check_is_projectable(records, namespace)
    records = list(takewhile(lambda record: (kind, slot) not in _list_retaining(record), records))
    view = _Projection(namespace, kind, slot)
    view.look_ahead(records)
    for record in insert_lapses(records):
        view.take(record)
    lives: dict[int, tuple[int, int]] = {}
    names = sorted({view.names[i] for i in view.relevant})
    for incarnation in sorted(view.relevant):
        index = names.index(view.names[incarnation])
        lives[incarnation] = (index, sum(1 for each in lives.values() if each[0] == index))
    return Trace(f"{label} {kind}/{slot}", tuple(view.lines), {"lives": lives, "names": len(names)})


def insert_lapses(records: list[Record]) -> Iterator[Record]:
    """Yield the records, inserting LeaseRunsOut where a lease expired in real time.

    A host may record a decision after the expiry although its clock shows that it decided earlier. The expiry is then
    placed after that record.
    """
    ends: dict[int, tuple[float, int]] = {}
    for record in records:
        yield from _iter_lapses(ends, record)
        who = record.get("incarnation")
        if record["event"] == "RecvReply" and isinstance(who, int):
            ends[who] = (record["ends_at"], record["serve_until_ms"])
        elif record["event"] in {"Crash", "Deregister"}:
            ends.pop(who or 0, None)
        yield record


def _iter_lapses(ends: dict[int, tuple[float, int]], record: Record) -> Iterator[Record]:
    own, reading = record.get("incarnation"), record.get("now_ms")
    by_host = str(record["process"]).startswith("host")
    for who, (ends_at, until_ms) in sorted(ends.items(), key=lambda item: item[1]):
        late = by_host and who == own and isinstance(reading, int) and reading < until_ms
        if record["at"] >= ends_at and not late:
            del ends[who]
            yield {"at": ends_at, "process": "time", "event": "LeaseRunsOut", "incarnation": who}


@define
class _Host:
    """An incarnation's state in the trace so far."""

    process: str = "unborn"
    version: int = 0
    table: tuple[int, int] = (0, 0)
    live: bool = False
    live_in_lines: bool = False
    since: int = 0
    lease: bool = False
    heard: int = 0
    epoch: int = 0
    turn: int = 0
    holding: bool = False
    left_early: bool = False
    """Whether the host released a slot that its table still assigned to it. The specification calls that Leave."""


@define
class _Projection(Projection):
    namespace: str
    kind: str
    slot: int
    names: dict[int, str] = Factory(dict)
    relevant: set[int] = Factory(set)
    hosts: dict[int, _Host] = Factory(dict)
    fences: list[int] = Factory(list)
    stored: str = ""
    """The one actor whose store accesses are traced, since the store fences each actor separately."""
    versions: dict[int, int] = Factory(dict)
    sinces: dict[int, int] = Factory(lambda: {0: 1})
    epochs: dict[int, int] = Factory(dict)
    version: int = 1
    members: set[int] = Factory(set)
    issued: set[int] = Factory(set)
    tombs: set[int] = Factory(set)
    owner: int = 0
    since: int = 0
    fence: int = 0
    pending: set[int] = Factory(set)
    waited: set[int] = Factory(set)
    over: set[int] = Factory(set)
    proposed: set[int] = Factory(set)
    gone_by: dict[int, str] = Factory(dict)
    emitted: set[tuple[object, ...]] = Factory(set)
    writes: set[tuple[int, int]] = Factory(set)
    passed: set[tuple[int, int]] = Factory(set)
    """The (incarnation, fencing token) of every write that passed the lease check."""
    accepted: tuple[int, int] = (0, 0)
    """The write that the store accepted last."""
    begun: bool = field(init=False, default=False)

    # ---- lookahead

    def look_ahead(self, records: Iterable[Record]) -> None:
        """Collect the slot's fencing tokens, and every incarnation that owned it or acted on it."""
        fences, accesses = {0}, Counter[str]()
        for record in records:
            event = record["event"]
            if event == "Commit" and record["namespace"] == self.namespace:
                self.names.update((who, name) for who, name in record["joined"])
            if record.get("namespace") == self.namespace and event in {"Commit", "RaiseFence"}:
                for kind, slot, owner, _, fence, _ in record["slots"]:
                    if (kind, slot) == (self.kind, self.slot):
                        self.relevant |= {owner} - {0}
                        fences.add(fence)
            elif (event in TURN_EVENTS and self._is_own_slot(record)) or (
                event == "Accept" and self._filter_spans(record["grants"])
            ):
                self.relevant.add(record["incarnation"])
            if event in {"StoreAccepts", "StoreRejects"} and self._is_own_slot(record):
                accesses[record["actor"]] += 1 if event == "StoreAccepts" else 1000
        self.relevant &= self.names.keys()
        self.stored = max(accesses, key=lambda actor: accesses[actor], default="")
        self.fences = sorted(fences)

    def _is_own_slot(self, record: Record) -> bool:
        return (record["actor_type"], record["slot"]) == (self.kind, self.slot)

    def _filter_spans(self, spans: Iterable[list[Any]]) -> list[list[Any]]:
        return select_spans(spans, self.kind, self.slot)

    def _map_fence(self, fence: int) -> int:
        return self.fences.index(fence) + 1 if fence in self.fences else UNKNOWN

    def _map_since(self, since: int) -> int:
        return self.sinces.get(since, UNKNOWN)

    def _map_epoch(self, epoch: int) -> int:
        return self.epochs.get(epoch, UNKNOWN)

    # ---- records

    def take(self, record: Record) -> None:
        """Turn one record into lines."""
        event = record["event"]
        if event == "CreateNamespace" and record["namespace"] == self.namespace:
            self.begun = True
            self.versions[record["version"]] = 1
        elif event == "StartEpoch":
            self._start_epoch(record)
        elif not self.begun or record.get("namespace", self.namespace) != self.namespace:
            pass
        elif "index" in record:
            self.dispatch("applied", record)
        elif record["process"].startswith("replica"):
            self.dispatch("leader", record)
        elif record.get("incarnation") in self.relevant:
            host = self.hosts.setdefault(record["incarnation"], _Host())
            self.dispatch("host", record, record["incarnation"], host)

    # ---- the log

    def _start_epoch(self, record: Record) -> None:
        self.epochs[record["epoch"]] = len(self.epochs) + 1 if self.begun else 1
        if not self.begun:
            self.epochs = {record["epoch"]: 1}
            return
        self.waited.clear()
        self._emit_line("StartEpoch", e=self.epochs[record["epoch"]])

    def _applied_Commit(self, record: Record) -> None:
        hosting = {who for who, *kinds in record["hosting"] if self.kind in kinds} & self.relevant
        joiners, leavers = hosting - self.members, self.members - hosting
        returned = joiners & self.issued
        if returned:
            raise NotProjectableError(f"incarnations {sorted(returned)} host {self.kind} again after dropping it")
        owner, since, fence, pending = self._slot_after(record)
        self.issued |= joiners
        self.tombs |= leavers & set(record["tombstones"])
        moves = since != self.since
        steps = self._split_batch(joiners, leavers, moves, owner)
        if not steps and moves:
            steps = [("Rebalance", 0, set(self.members))]
        first = self.owner == 0
        members, tombs = set(self.members), self.tombs - leavers
        for at, (name, who, after) in enumerate(steps):
            self.version += 1
            tombs |= members - after
            members = after
            if moves and at == (0 if first else len(steps) - 1):
                self.owner, self.since, self.fence, self.pending = owner, since, fence, pending
                self.sinces[since] = self.version
            self._emit_server_line(name, who, members, tombs)
        self.members, self.tombs = hosting, tombs
        self.versions[record["version"]] = self.version

    def _slot_after(self, record: Record) -> tuple[int, int, int, set[int]]:
        for kind, slot, owner, since, fence, pending in record["slots"]:
            if (kind, slot) == (self.kind, self.slot):
                return owner, since, fence, set(pending)
        return self.owner, self.since, self.fence, self.pending

    def _split_batch(
        self, joiners: set[int], leavers: set[int], moves: bool, owner: int
    ) -> list[tuple[str, int, set[int]]]:
        """Split a batch into (action, incarnation, resulting members) steps, removing the slot's owner last."""
        by_name = {self.names[who]: who for who in self.members}
        replaced = {by_name[self.names[who]]: who for who in joiners if self.names[who] in by_name}
        order: list[tuple[str, int]] = [("Upsert", who) for who in sorted(joiners, key=lambda who: (who != owner, who))]
        order += [("Remove", who) for who in sorted(leavers - replaced.keys())]
        last = replaced.get(self.owner, self.owner if self.owner in leavers else None)
        if moves and last is not None:
            order.sort(key=lambda step: step[1] == last)
        members = set(self.members)
        steps = []
        for name, who in order:
            if name == "Upsert":
                members = {each for each in members if self.names[each] != self.names[who]} | {who}
            else:
                members = members - {who}
            steps.append((name, who, members))
        return steps

    def _emit_server_line(self, name: str, who: int, members: set[int], tombs: set[int]) -> None:
        state = {"v": self.version, "o": self.owner, "n": self._map_since(self.since), "f": self._map_fence(self.fence)}
        self._emit_line(name, i=who, **state, p=set(self.pending), m=set(members), t=set(tombs))

    def _applied_ApplyConfirm(self, record: Record) -> None:
        pending = self._slot_after(record)[3]
        if pending != self.pending:
            self.pending = pending
            self._emit_line("ApplyConfirm", p=set(pending))

    def _applied_RaiseFence(self, record: Record) -> None:
        fence = self._slot_after(record)[2]
        if fence != self.fence:
            self.fence = fence
            self._emit_line("RaiseFence", f=self._map_fence(fence))

    def _applied_RemoveTombstone(self, record: Record) -> None:
        pending = self._slot_after(record)[3]
        for who in record["incarnations"]:
            if who in self.tombs:
                if self.gone_by.get(who) != "deregistration":
                    self._emit_wait_expiry(who)
                self.tombs.discard(who)
                self.waited.discard(who)
                self.pending = self.pending - {who}
                last = who == record["incarnations"][-1]
                self._emit_line("RemoveTombstone", i=who, p=set(pending if last else self.pending))
        self.pending = pending

    # ---- leaders

    def _emit_wait_expiry(self, who: int) -> None:
        if who in self.tombs and who not in self.waited:
            self.waited.add(who)
            self.over.add(who)
            self._emit_line("WaitRunsOut", i=who)

    def _leader_Gone(self, record: Record) -> None:
        self.gone_by[record["incarnation"]] = record["by"]
        if record["by"] == "wait":
            self._emit_wait_expiry(record["incarnation"])

    def _leader_ProposeConfirm(self, record: Record) -> None:
        for _, _, _, since in self._filter_spans(record["slots"]):
            # A lagging leader may propose a confirmation that `apply` will ignore.
            if since == self.since and self.pending and since not in self.proposed:
                self.proposed.add(since)
                self._emit_line("ProposeConfirm", n=self._map_since(since))

    def _leader_SendGrants(self, record: Record) -> None:
        for _, _, _, since, fence in self._filter_spans(record["grants"]):
            if (who := record["incarnation"]) in self.relevant:
                to = {"n": self._map_since(since), "f": self._map_fence(fence), "e": self._map_epoch(record["epoch"])}
                self._emit("GrantReleased" if self.pending and since == self.since else "SaysGranted", i=who, **to)

    _leader_SendReply = _leader_SendGrants

    def _emit(self, name: str, **fields: int) -> None:
        key = (name, *fields.items())
        if key not in self.emitted:
            self.emitted.add(key)
            self._emit_line(name, **fields)

    # ---- hosts

    def _host_Start(self, record: Record, who: int, host: _Host) -> None:
        self._start(who, host, record["version"], *self._find_in_table(record))

    def _start(self, who: int, host: _Host, version: int, owner: int, since: int) -> None:
        host.process, host.version = "running", self.versions.get(version, UNKNOWN)
        host.table = (owner, since)
        self._emit_line("Start", i=who, v=host.version, o=self._map_owner(owner), n=self._map_since(since))
        if host.epoch > 1:
            host.heard = host.epoch
            self._emit_line("RecvEpoch", i=who, e=host.epoch)
        if host.lease:
            self._emit_line("LeaseStarts", i=who)

    def _find_in_table(self, record: Record) -> tuple[int, int]:
        for _, _, _, owner, since in self._filter_spans(record["tables"]):
            return owner, since
        return 0, 0

    def _map_owner(self, owner: int) -> int:
        return owner if owner in self.relevant or owner == 0 else UNKNOWN

    def _host_Install(self, record: Record, who: int, host: _Host) -> None:
        version, table = self.versions.get(record["version"], UNKNOWN), self._find_in_table(record)
        if not host.left_early and (version != host.version or table != host.table):
            host.version, host.table = version, table
            self._emit_line("Install", i=who, v=version, o=self._map_owner(table[0]), n=self._map_since(table[1]))
            self._end_lapsed(who, host)

    def _emit_start(self, who: int, host: _Host) -> None:
        """Emit Start for a host that leaves before its first table, using the table in which it joined."""
        if host.process == "unborn":
            version = next(key for key, value in self.versions.items() if value >= self._joined_at(who))
            self._start(who, host, version, *self._table_at(self.versions[version]))

    def _joined_at(self, who: int) -> int:
        return next(int(line["v"]) for line in self.lines if line["name"] == "Upsert" and line["i"] == who)

    def _table_at(self, version: int) -> tuple[int, int]:
        state = {"o": 0, "n": 1}
        for line in self.lines:
            if line["name"] in {"Upsert", "Remove", "Rebalance"} and line["v"] <= version:
                state = line
        since = next(key for key, value in self.sinces.items() if value == state["n"])
        return state["o"], since

    def _host_LearnGone(self, _record: Record, who: int, host: _Host) -> None:
        self._emit_leave("LearnGone", who, host)

    def _host_Leave(self, _record: Record, who: int, host: _Host) -> None:
        self._emit_leave("Leave", who, host)

    def _emit_leave(self, name: str, who: int, host: _Host) -> None:
        self._emit_start(who, host)
        if host.process != "leaving":
            host.process = "leaving"
            self._emit_line(name, i=who)
        self._end_lapsed(who, host)

    def _end_lapsed(self, who: int, host: _Host) -> None:
        """Emit the deferred Release of a grant that expired with its lease, once the specification allows it."""
        if host.live_in_lines and not host.live and (host.process == "leaving" or host.table[1] != host.since):
            host.live_in_lines = False
            self._emit_line("Release", i=who)

    def _host_RecvEpoch(self, record: Record, who: int, host: _Host) -> None:
        host.epoch = self._map_epoch(record["epoch"])
        if host.process in {"running", "leaving"} and host.epoch > host.heard:
            host.heard = host.epoch
            self._emit_line("RecvEpoch", i=who, e=host.epoch)

    def _host_Welcomed(self, record: Record, _who: int, host: _Host) -> None:
        host.epoch = self._map_epoch(record["epoch"])

    def _host_RecvReply(self, record: Record, who: int, host: _Host) -> None:
        if not host.lease and record["ends_at"] > record["at"]:
            host.lease = True
            if host.process != "unborn":
                host.live_in_lines = False
                self._emit_line("LeaseStarts", i=who)

    def _host_LeaseRunsOut(self, _record: Record, who: int, host: _Host) -> None:
        if host.lease:
            host.lease = False
            if host.process in {"running", "leaving"}:
                self._emit_line("LeaseRunsOut", i=who)

    def _host_Accept(self, record: Record, who: int, host: _Host) -> None:
        for _, _, _, since, fence in self._filter_spans(record["grants"]):
            if host.left_early:
                raise NotProjectableError("a host regains a slot that it released before its table moved it")
            host.live = host.live_in_lines = True
            host.since, host.heard = since, self._map_epoch(record["epoch"])
            self._emit_line("Accept", i=who, n=self._map_since(since), f=self._map_fence(fence), e=host.heard)

    def _host_Release(self, record: Record, who: int, host: _Host) -> None:
        if not self._filter_spans(record["slots"]) or not host.live:
            return
        host.live = False
        if record["reason"] == "released":
            if host.process == "running" and host.table[1] == host.since:
                host.process, host.left_early = "leaving", True
                self._emit_line("Leave", i=who)
            host.live_in_lines = False
            self._emit_line("Release", i=who)
        elif not host.lease and (who not in self.over or who in self.members):
            # The grant expired with its lease. The specification models this as a new lease that expires immediately.
            host.live_in_lines = False
            self._emit_line("LeaseStarts", i=who)
            self._emit_line("LeaseRunsOut", i=who)
        else:
            self._end_lapsed(who, host)

    def _host_SendRenewal(self, record: Record, who: int, host: _Host) -> None:
        taken, dropped = self._filter_spans(record["taken"]), self._filter_spans(record["dropped"])
        host.holding = bool(taken) or (host.holding and not dropped and record["base_number"] != 0)
        if record["version"] and host.process != "unborn" and not host.holding and who not in self.over:
            version = self.versions.get(record["version"], UNKNOWN)
            if host.left_early and version != host.version:
                raise NotProjectableError("a leaving host installs a table after releasing the slot")
            self._emit("SaysReleased", i=who, v=version)
        for _, _, _, since, fence in self._filter_spans(record["requests"]):
            if who not in self.over:
                self._emit("SaysRequest", i=who, n=self._map_since(since), f=self._map_fence(fence))

    def _host_Deregister(self, _record: Record, who: int, host: _Host) -> None:
        self._emit_start(who, host)
        self._end_lapsed(who, host)
        host.process, host.lease, host.turn = "stopped", False, 0
        self._emit_line("Deregister", i=who)

    def _host_Crash(self, _record: Record, who: int, host: _Host) -> None:
        if host.process in {"running", "leaving"}:
            self._emit_line("Crash", i=who)
        host.process, host.lease, host.turn, host.live, host.live_in_lines = "crashed", False, 0, False, False

    # ---- turns and the store

    def _host_Admit(self, record: Record, who: int, host: _Host) -> None:
        """Model all turns under one grant as a single turn, which ends when a turn starts under another grant."""
        fence = self._map_fence(record["fence"])
        if self._is_own_slot(record) and host.turn != fence:
            if host.turn:
                self._emit_line("EndTurn", i=who)
            host.turn = fence
            self._emit_line("Admit", i=who, f=fence)

    def _host_Effect(self, record: Record, who: int, _host: _Host) -> None:
        """Emit an effect. The specification merges identical in-flight writes."""
        if self._is_own_slot(record):
            self.writes.add((who, record["fence"]))
            self.passed.add((who, record["fence"]))
            line = {"name": "Effect", "i": who, "f": self._map_fence(record["fence"])}
            if self.lines[-1:] != [line]:
                self.lines.append(line)

    def _host_StoreAccepts(self, record: Record, who: int, _host: _Host) -> None:
        """Emit a store access, unless it repeats a fencing token or belongs to another actor.

        An access that did not pass the lease check is always emitted, so that TLC rejects the trace.
        """
        write = (who, record["fence"])
        is_first = record["actor"] == self.stored and write in self.writes - {self.accepted}
        if self._is_own_slot(record) and (is_first or write not in self.passed):
            self.writes.discard(write)
            if record["event"] == "StoreAccepts":
                self.accepted = write
            self._emit_line(record["event"], i=who, f=self._map_fence(record["fence"]))

    _host_StoreRejects = _host_StoreAccepts
