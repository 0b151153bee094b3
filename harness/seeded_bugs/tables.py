"""Seeded bugs in table distribution: deltas, snapshots and digests."""

import pytest
from attrs import evolve

from callboard.core.hosts import host, tables
from callboard.core.hosts.tables import TableDelta, TableFeed
from callboard.core.state import table_view
from callboard.core.state.table_view import HostEntry, TableError, TableView, empty_view, make_view
from harness.seeded_bugs.registry import Bug, Registrar

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("TableAgreement", "Convergence")
def hosts_that_left_stay_in_the_table(patched: pytest.MonkeyPatch) -> None:
    """A delta omits departed hosts, and its digest matches the wrong result."""
    original = tables.diff

    def diff(before: TableView | None, after: TableView) -> TableDelta:
        delta = evolve(original(before, after), hosts_gone=())
        hosts: dict[int, HostEntry] = {**(before.hosts if before is not None else {}), **after.hosts}
        wrong = make_view(after.version, after.slot_bits, hosts, dict(after.tables))
        return evolve(delta, digest=wrong.digest)

    patched.setattr(tables, "diff", diff)


@bug("TableMonotonic", origin="etcd #15271: a watcher travels back in time")
def older_snapshots_are_installed(patched: pytest.MonkeyPatch) -> None:
    """A stale snapshot replaces a newer table."""
    original = tables.patch

    def patch(view: TableView, delta: TableDelta) -> TableView:
        return original(empty_view(view.slot_bits) if delta.is_snapshot else view, delta)

    for module in (tables, host):
        patched.setattr(module, "patch", patch)


@bug("TableAgreement")
def digests_are_not_compared(patched: pytest.MonkeyPatch) -> None:
    """A delta is applied despite a digest mismatch."""
    original = tables.patch

    def patch(view: TableView, delta: TableDelta) -> TableView:
        try:
            return original(view, delta)
        except TableError:
            if delta.from_version not in {0, view.version} or delta.to_version <= view.version:
                raise
            return original(view, evolve(delta, digest=_result_digest(view, delta)))

    for module in (tables, host):
        patched.setattr(module, "patch", patch)


@bug("TableAgreement")
def ranges_are_lost(patched: pytest.MonkeyPatch) -> None:
    """A host loses the last range of each delta, and does not compare the digest."""
    original = tables.patch

    def patch(view: TableView, delta: TableDelta) -> TableView:
        if delta.is_snapshot or not delta.changes or delta.to_version <= view.version:
            return original(view, delta)
        last = delta.changes[-1]
        short = evolve(delta, changes=(*delta.changes[:-1], evolve(last, ranges=last.ranges[:-1])))
        return original(view, evolve(short, digest=_result_digest(view, short)))

    for module in (tables, host):
        patched.setattr(module, "patch", patch)


def _result_digest(view: TableView, delta: TableDelta) -> bytes:
    origin = empty_view(delta.slot_bits) if delta.is_snapshot else view
    hosts = {number: entry for number, entry in origin.hosts.items() if number not in delta.hosts_gone}
    hosts |= {entry.incarnation: entry for entry in delta.hosts}
    patched = {kind: table for kind, table in origin.tables.items() if kind not in delta.types_gone}
    for change in delta.changes:
        for kind in change.actor_types:
            old = patched.get(kind, tables._make_blank_table(delta.slot_bits))
            patched[kind] = tables._patch_table(old, change.ranges)
    return make_view(delta.to_version, delta.slot_bits, hosts, patched).digest


@bug("Convergence", origin="etcd #17529: events are lost on a slow stream")
def gaps_are_skipped(patched: pytest.MonkeyPatch) -> None:
    """A receiver that is too far behind gets the retained deltas instead of a snapshot."""
    original = TableFeed.find_deltas

    def path(self: TableFeed, version: int, digest: bytes | None = None) -> list[TableDelta]:
        found = original(self, version, digest)
        if found and found[0].is_snapshot and version and self._steps:
            return [step for _, step in self._steps if step.from_version > version]
        return found

    patched.setattr(TableFeed, "find_deltas", path)


@bug()
def diff_reads_only_first_chunk(patched: pytest.MonkeyPatch) -> None:
    """A delta omits the changes beyond the first 256 slots."""
    original = table_view.changed_slots
    patched.setattr(table_view, "changed_slots", lambda before, after: original(before[:256], after[:256]))
