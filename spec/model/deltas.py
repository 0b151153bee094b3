"""Model of incremental table updates, verified by digests.

A table is a flat collection of facts: member addresses, actor types and slot owners. A delta contains the added,
changed and removed facts, its start and end versions, and the digest of the resulting table. A snapshot is a delta from
the empty version 0.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field

Facts = Mapping[tuple[object, ...], object]


@dataclass(frozen=True)
class Table:
    """The contents of a table at one version."""

    version: int = 0
    facts: Facts = field(default_factory=dict)


@dataclass(frozen=True)
class Delta:
    """The changes from version `start` to version `end`."""

    start: int
    end: int
    changed: Facts
    gone: frozenset[tuple[object, ...]]
    digest: str


class DeltaMismatchError(ValueError):
    """A delta has the wrong base version, is stale, or fails its digest check."""


def digest(table: Table) -> str:
    """Return a hash of the table's version and contents."""
    return hashlib.sha256(repr((table.version, sorted(table.facts.items(), key=repr))).encode()).hexdigest()


def diff(before: Table, after: Table) -> Delta:
    """Return the delta that turns `before` into `after`."""
    changed = {key: fact for key, fact in after.facts.items() if before.facts.get(key) != fact}
    gone = frozenset(before.facts.keys() - after.facts.keys())
    return Delta(before.version, after.version, changed, gone, digest(after))


def patch(table: Table, delta: Delta) -> Table:
    """Apply a delta to a table.

    Returns:
        The updated table.

    Raises:
        DeltaMismatchError: The delta has the wrong base version, is stale, or fails its digest check.
    """
    if delta.start not in {0, table.version}:
        raise DeltaMismatchError(f"delta starts at version {delta.start}, but the table is at {table.version}")
    if delta.end <= table.version:
        raise DeltaMismatchError(f"delta ends at version {delta.end}, but the table is already at {table.version}")
    origin = {} if delta.start == 0 else table.facts
    kept = {key: fact for key, fact in origin.items() if key not in delta.gone}
    result = Table(delta.end, {**kept, **delta.changed})
    if digest(result) != delta.digest:
        raise DeltaMismatchError("the patched table does not match the delta's digest")
    return result


def PatchOfDiff(before: Table, after: Table) -> bool:
    """Check that applying the diff of two tables to the first yields the second."""
    return patch(before, diff(before, after)) == after


def TableAgreement(installed: Table, committed: Mapping[int, Table]) -> bool:
    """Check that an installed table equals the committed table of the same version."""
    return installed.version == 0 or installed == committed[installed.version]


def TableMonotonic(before: Table, after: Table) -> bool:
    """Check that the installed version did not decrease."""
    return before.version <= after.version
