"""Projects records of the `exclusive` policy onto RetainedActors, one actor of one slot at a time.

That actor is the part "actor", and the part "rest" stands for the actors that no host retains. The specification has a
version for each move of the slot, so other versions are left out. README.md explains why the projection is sound.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any

from attrs import Factory, define

from harness.modelcheck.traces import Trace
from harness.traces.exclusive import check_is_projectable, insert_lapses, list_projections, select_spans
from harness.traces.tracelines import UNKNOWN, Projection, Record

NOBODY = 0
ACTOR, REST = "actor", "rest"


def list_actors(records: list[Record], namespace: str) -> list[tuple[str, int, str]]:
    """Return (actor type, slot, actor id), most often retained first. Other slots follow, with an empty id."""
    retained = Counter(
        (kind, slot, actor_id)
        for record in records
        if record["event"] == "Retain"
        for kind, slot, _, *actor_ids in record["slots"]
        for actor_id in sorted(actor_ids)
    )
    slots = list_projections(records, namespace)
    found = [each for each, _ in retained.most_common() if each[:2] in slots]
    return found + [(*slot, "") for slot in slots if all(each[:2] != slot for each in found)]


def project(records: list[Record], namespace: str, actor: tuple[str, int, str], label: str) -> Trace:
    """Return the trace of one actor and its slot. Raises NotProjectableError."""
    check_is_projectable(records, namespace)
    view = _Projection(namespace, *actor)
    view.look_ahead(records)
    for record in insert_lapses(records):
        view.take(record)
    constants = {"hosts": len(view.hosts), "versions": view.version}
    return Trace(f"{label} {'/'.join(map(str, actor))}", view.lines, constants)


@define
class _Host:
    """An incarnation's state in the trace so far. Versions are those of the specification."""

    number: int
    is_alive: bool = True
    has_lease: bool = False
    table: int = 1
    granted: dict[str, int] = Factory(dict)
    """By part, the version of the grant that the host has in the lines."""
    live: set[str] = Factory(set)
    """The parts that its live grant covers in the records."""
    retaining: set[int] = Factory(set)
    """The released grants under which it retains the actor."""
    reported_grant: int = 0
    """The version of the grant that its renewals have reported, or 0."""
    reported_retention: bool = False
    report: tuple[int, set[str]] | None = None
    """The table and the kept parts in its last Report line."""


@define
class _Projection(Projection):
    namespace: str
    kind: str
    slot: int
    actor_id: str
    hosts: dict[int, _Host] = Factory(dict)
    """The incarnations that own the slot at some time, or accept a grant for it."""
    versions: dict[int, int] = Factory(lambda: {0: 1})
    """By the slot's `since`."""
    version: int = 1
    owner: int = NOBODY
    pending: set[int] = Factory(set)

    def look_ahead(self, records: Iterable[Record]) -> None:
        """Number the incarnations that the trace needs."""
        found = set()
        for record in records:
            if record["event"] == "Commit" and record["namespace"] == self.namespace:
                found |= {owner for owner, *_ in self._select_changes(record)}
            elif record["event"] == "Accept" and self._select(record["grants"]):
                found.add(record["incarnation"])
        self.hosts = {who: _Host(number) for number, who in enumerate(sorted(found - {NOBODY}), start=1)}

    def take(self, record: Record) -> None:
        """Turn one record into lines."""
        if "index" in record:
            if record.get("namespace") == self.namespace:
                self.dispatch("applied", record)
        elif not record["process"].startswith("replica") and record.get("incarnation") in self.hosts:
            self.dispatch("host", record, self.hosts[record["incarnation"]])

    def _select(self, spans: Iterable[list[Any]]) -> list[list[Any]]:
        return select_spans(spans, self.kind, self.slot)

    def _select_changes(self, record: Record) -> list[list[Any]]:
        """Return the slot's [owner, since, fence, pending] after a log entry, if that has changed it."""
        return [change for kind, slot, *change in record["slots"] if (kind, slot) == (self.kind, self.slot)]

    def _lists_actor(self, spans: Iterable[list[Any]]) -> bool:
        return any(self.actor_id in actor_ids for _, _, _, *actor_ids in self._select(spans))

    def _number(self, who: int) -> int:
        return self.hosts[who].number if who in self.hosts else NOBODY if who == NOBODY else UNKNOWN

    def _emit_with_pending(self, name: str, **fields: int) -> None:
        self._emit_line(name, **fields, pending=set(map(self._number, self.pending)))

    # ---- the log

    def _applied_Commit(self, record: Record) -> None:
        for owner, since, _, pending in self._select_changes(record):
            if owner != self.owner:
                self.version, self.owner, self.pending = self.version + 1, owner, set(pending)
                self._emit_with_pending("Move", h=self._number(owner))
                # Nobody becomes pending like any other owner, and never has anything to release.
                self._emit_line("Install", h=NOBODY, v=self.version, owner=self._number(owner))
                self._emit_line("Report", h=NOBODY, kept=set())
            self.versions[since] = self.version
        for who in record["left"]:
            if who in self.hosts:
                self._emit_line("Remove", h=self._number(who))

    def _applied_ApplyConfirm(self, record: Record) -> None:
        for *_, pending in self._select_changes(record):
            self.pending = set(pending)
            self._emit_with_pending("Confirm")

    def _applied_RemoveTombstone(self, record: Record) -> None:
        for *_, pending in self._select_changes(record):
            for who in sorted(self.pending - set(pending)):
                if not self.hosts[who].has_lease:  # a removed host gets no new one
                    self._emit_death(self.hosts[who])
                self.pending.remove(who)
                self._emit_with_pending("GoneForCertain", h=self._number(who))

    # ---- hosts

    def _host_Install(self, record: Record, host: _Host) -> None:
        for *_, owner, since in self._select(record["tables"]):
            version = self.versions.get(since, UNKNOWN)
            if host.is_alive and version != host.table:
                host.table = version
                self._emit_line("Install", h=host.number, v=version, owner=self._number(owner))
                self._emit_releases(host)

    _host_Start = _host_Install

    def _host_Accept(self, record: Record, host: _Host) -> None:
        host.live -= {ACTOR, REST} if self._select(record["grants"]) else set()
        self._host_Cover(record, host)

    def _host_Cover(self, record: Record, host: _Host) -> None:
        for *_, since, _ in self._select(record["grants"]):
            for part in (REST,) if self._lists_actor(record["without"]) else (REST, ACTOR):
                if part not in host.live:
                    host.live.add(part)
                    host.granted[part] = self.versions.get(since, UNKNOWN)
                    self._emit_line("Serve", h=host.number, part=part, v=host.granted[part])

    def _host_Retain(self, record: Record, host: _Host) -> None:
        if self._select(record["slots"]):
            host.retaining.discard(record["fence"])
            if self._lists_actor(record["slots"]):
                host.retaining.add(record["fence"])
            self._emit_releases(host)

    def _host_Release(self, record: Record, host: _Host) -> None:
        if record["reason"] != "released":
            self._host_Revoke(record, host)
        elif self._select(record["slots"]):
            host.live.clear()
            self._emit_releases(host)

    def _host_Revoke(self, record: Record, host: _Host) -> None:
        if self._select(record["slots"]):
            host.live.clear()
            host.retaining.clear()
            self._emit_lapse(host)

    def _emit_releases(self, host: _Host) -> None:
        """End the grants that the host has given up. Before its table moves the slot, it can only give up both."""
        held = host.live | ({ACTOR} if host.retaining else set())
        for part in sorted(host.granted.keys() - held):
            if host.granted[part] != host.table:
                del host.granted[part]
                self._emit_line("Release", h=host.number, part=part)
        if not held:
            self._emit_lapse(host)

    def _emit_lapse(self, host: _Host) -> None:
        if host.granted:
            host.granted.clear()
            self._emit_line("Lapse", h=host.number)

    def _host_SendRenewal(self, record: Record, host: _Host) -> None:
        """Emit what a leader learns from this renewal, together with the earlier ones on which it builds."""
        if record["base_number"] == 0:
            host.reported_grant, host.reported_retention = 0, False
        if self._select(record["dropped"]):
            host.reported_grant = 0
        for *_, since, _ in self._select(record["taken"]):
            host.reported_grant = self.versions.get(since, UNKNOWN)
        if self._select(record["retained"]):
            host.reported_retention = self._lists_actor(record["retained"])
        kept = {ACTOR} if host.reported_retention else set()
        if host.reported_grant not in {0, host.table}:
            kept = {REST, ACTOR} if ACTOR in host.granted else {REST, *kept}
        if host.is_alive and record["version"] and host.report != (host.table, kept):
            host.report = host.table, kept
            self._emit_line("Report", h=host.number, kept=kept)

    def _host_RecvReply(self, record: Record, host: _Host) -> None:
        host.has_lease |= record["ends_at"] > record["at"]

    def _host_LeaseRunsOut(self, _record: Record, host: _Host) -> None:
        host.has_lease = False

    def _host_Crash(self, _record: Record, host: _Host) -> None:
        self._emit_death(host)

    _host_Deregister = _host_Crash

    def _emit_death(self, host: _Host) -> None:
        if host.is_alive:
            host.is_alive = False
            host.granted.clear()
            self._emit_line("Die", h=host.number)
