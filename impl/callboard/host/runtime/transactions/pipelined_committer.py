"""Under `Actor.pipeline_turns`, answers an activation's reads without waiting for its commits.

A busy actor always has a commit in flight. If its reads waited for that, as those of `Committer` do, each turn that
reads an entry, a receipt or a message's row would take two round trips, and no two turns would share a commit.

A read beside a commit may find the store before or after that commit, or even after a commit of the actor's next owner.
It is therefore trusted only at a version that this activation has confirmed, and the commits that were confirmed
meanwhile are laid over it (tla/stores/PipelinedTurns.tla).
"""

from collections.abc import Mapping
from typing import ClassVar, cast, override

from attrs import define, evolve, field

from callboard.host.common.errors import MissingMessageError, StoreError
from callboard.host.execution.scope import Scope
from callboard.host.execution.turn import TurnMessage, get_current_turn
from callboard.host.runtime.transactions.committer import Committer
from callboard.host.runtime.transactions.entry_cache import EntryCache
from callboard.host.runtime.transactions.savepoints import Savepoint
from callboard.host.stores.base import ActorKey, Commit, EntryStore, MessageId
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.rows.receipts import is_reserved

FOUND_MAX = 256
"""An activation remembers the rows of this many queued messages. Those of messages that never run must not pile up."""


@define(eq=False)
class PipelinedCommitter(Committer):
    """`cache` and `_found` describe the store at the confirmed version, because each confirmed commit updates them."""

    REFUSALS: ClassVar[tuple[type[StoreError], ...]] = (*Committer.REFUSALS, MissingMessageError)
    """A store looks for the rows of messages only if the version matches. So if an operator has dropped one, the
    savepoints before it can still be stored."""

    cache: EntryCache | None
    """None if the store lacks `peek_entries`. Reads of entries then wait for commits."""
    has_met_limit: bool = field(init=False, default=False)
    """The store has refused a savepoint of this activation for a limit."""
    refused: TurnMessage | None = field(init=False, default=None)
    """The message whose savepoint the store has refused last, or None if that was the savepoint of another turn."""
    _reads: dict[object, list[Mapping[bytes, bytes | None]]] = field(init=False, factory=dict)
    """For each read of entries in flight, the changes of the commits that were confirmed since it was sent."""
    _found: dict[MessageId, object] = field(init=False, factory=dict)
    """The queued messages whose row exists are mapped to True, and those whose row is being read to that read."""

    @property
    @override
    def cached_bytes(self) -> int:
        return 0 if self.cache is None else self.cache.size_bytes

    @override
    # @spec: tla/stores/DurableMessages.tla::Reject
    async def _write(self, group: list[Savepoint]) -> None:
        try:
            await super()._write(group)
        except StoreError as error:
            if type(error) in self.REFUSALS and len(group) == 1:  # the savepoints of a group are sent again
                turn = get_current_turn()
                self.refused = None if turn is None else turn.message
                self.has_met_limit |= not isinstance(error, MissingMessageError)
            raise

    @override
    # @spec: tla/stores/PipelinedTurns.tla::Confirm
    def _confirm(self, commit: Commit, sent: Savepoint, group: list[Savepoint]) -> None:
        if self.cache is not None:
            self.cache.record_commit(sent.entries)
        for since in self._reads.values():
            since.append(sent.entries)
        for message in commit.delivered:
            self._found.pop(message, None)
        super()._confirm(commit, sent, group)

    async def wait_for_limits(self) -> None:
        """Wait for the savepoints that the store may refuse for a limit."""
        for each in tuple(self.pending):
            if each.reminders or (each.messages and not each.exempt):
                await each.settled.wait()

    # -- messages

    def get_last_message(self, sender: ActorKey) -> str | None:
        """Return the name of the sender's last message in the latest savepoint, if this activation knows it."""
        return self._find_pending_message(sender) or (self._applied or {}).get(sender)

    def _find_pending_message(self, sender: ActorKey) -> str | None:
        taken = (message for savepoint in reversed(self.pending) for message in savepoint.delivered)
        return next((message.name for message in taken if message.sender == sender), None)

    async def look_for(self, message: MessageId) -> None:
        """Read the row of a queued message, so that `is_undelivered` need not."""
        self._found[message] = read = object()
        if len(self._found) > FOUND_MAX:
            del self._found[next(iter(self._found))]
        if await self._is_first(message) and self._found.get(message) is read:
            self._found[message] = True

    @override
    async def is_undelivered(self, message: MessageId) -> bool:
        self.get_store()
        was_found = self._found.pop(message, None) is True
        last = self._find_pending_message(message.sender)
        if last is not None and last >= message.name:  # a repeat, whose first run may yet be rolled back
            await self._wait_for_pending()
        elif last is not None or was_found:
            return True
        return await super().is_undelivered(message)

    # -- entries

    @override
    async def read_entries(self, wanted: EntryRange, scope: Scope | None) -> dict[bytes, bytes]:
        found = None
        if self.cache is not None and self._version is not None and not (self.is_broken or self.is_deleted):
            found = await self._read_beside_commits(self.cache, wanted, scope)
        return await super().read_entries(wanted, scope) if found is None else found

    # @spec: tla/stores/PipelinedTurns.tla::Learn
    async def _read_beside_commits(
        self, cache: EntryCache, wanted: EntryRange, scope: Scope | None
    ) -> dict[bytes, bytes] | None:
        """Like `read_entries`, without the lock. Returns None if the read must be repeated under the lock."""
        store, key = cast("EntryStore", self.get_store()), wanted.first
        changes = self._list_entry_changes(wanted, scope)
        if wanted.is_single and (changes or key in cache):
            return wanted.apply({}, changes or {key: cache.get(key)})
        if not (self._has_state or (self._version and is_reserved(key))):
            return wanted.apply({}, changes)
        wanted, oldest = evolve(wanted, skipped=frozenset(changes)), self._get_version()
        since = self._reads[read := object()] = []
        try:
            version, stored = await self.read("read_entries", store.peek_entries(self.key, wanted))
            # The response has overtaken that of a commit. Until that arrives, the version could be a successor's.
            if version > self._get_version() and self.pending:
                await self.pending[0].settled.wait()
        finally:
            del self._reads[read]
        if self.is_broken or self.is_deleted or not oldest <= version <= self._get_version():
            return None
        committed = wanted.select_changes(since)
        changes = committed | self._list_entry_changes(wanted, scope)
        if not wanted.is_single:
            return wanted.apply(stored, changes) if wanted.is_complete(changes) else None
        if not committed:
            cache.put(key, stored.get(key))
        return wanted.apply(stored, changes)

    def _get_version(self) -> int:
        assert self._version is not None, "checked by `read_entries`"
        return self._version
