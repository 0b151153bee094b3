"""Keeps the marks of shared objects and unset fields out of the store while hosts of 1.x may have to read it.

Below `OBJECT_MARKS_LEVEL`, a value is stored as 1.x stores it, and the host logs what a load will lose. The
alternatives are worse: hosts of 1.x cannot load a value with marks, and refusing the save would fail nearly every
program that uses pydantic, in the middle of an upgrade. Savepoints keep their marks, so rollbacks and readers lose
nothing.
"""

from collections.abc import Awaitable, Mapping
from typing import Any

from attrs import evolve

from callboard.core.state.feature_levels import OBJECT_MARKS_LEVEL
from callboard.host.actor.definition import ActorType
from callboard.host.serialization.declaration import drop_marks, read_marks
from callboard.host.serialization.paths import format_path
from callboard.host.stores.base import ActorKey, Commit, StateStore
from callboard.placement.membership import Membership
from callboard.util.logs import get_logger

log = get_logger(__name__)

_REMEDY = f"upgrade all hosts, then start the replicas with --feature-level {OBJECT_MARKS_LEVEL}"


class OldFormatStore:
    """The state store as the runtime uses it. It changes only commits, and only below the feature level."""

    def __init__(self, store: StateStore, membership: Membership, kinds: Mapping[str, ActorType]) -> None:
        self._store = store
        self._membership = membership
        self._typed = {name for name, kind in kinds.items() if kind.persistent is not None}
        self._warned: set[tuple[str, str]] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def commit(self, commit: Commit) -> Awaitable[int]:
        """Like `StateStore.commit`."""
        if self._membership.feature_level < OBJECT_MARKS_LEVEL and commit.key.actor_type in self._typed:
            entries = tuple((key, self._strip(commit.key, value)) for key, value in commit.entries)
            commit = evolve(commit, value=self._strip(commit.key, commit.value), entries=entries)
        return self._store.commit(commit)

    def _strip(self, key: ActorKey, stored: bytes | None) -> bytes | None:
        if stored is None or (marks := read_marks(stored)) is None:
            return stored
        if marks.shared:
            one, other = map(format_path, marks.shared[0][:2])
            self._warn(key, "a shared object is stored as two, and a load will not join them", one=one, other=other)
        if marks.unset:
            names, paths = marks.unset[0]
            self._warn(key, "unset fields will count as set after a load", model=format_path(paths[0]), fields=names)
        return drop_marks(stored)

    def _warn(self, key: ActorKey, text: str, **fields: object) -> None:
        """Log a problem once per actor type."""
        if (key.actor_type, text) not in self._warned:
            self._warned.add((key.actor_type, text))
            log.warning(text, actor=str(key), **fields, remedy=_REMEDY)
