"""Keeps the list of keys that an `owned` function should run for."""

import asyncio
import inspect
from collections import Counter

from callboard.core.state.slot_records import slot_of
from callboard.host.actor.owned import KeyQuery, collect_keys
from callboard.host.common.errors import StoreError, StoreUnavailableError
from callboard.host.stores.base import ActorKey
from callboard.host.stores.checks import check_key
from callboard.util.logs import get_logger

log = get_logger(__name__)

QUERY_TIMEOUT_MS = 30_000


class KeyList:
    """The valid keys of the last successful query.

    Attributes:
        names: The keys, in the query's order.
        error: Why the last query failed; empty if it succeeded.
    """

    def __init__(self, namespace: str, type_name: str, source: KeyQuery | tuple[str, ...]) -> None:
        self._namespace = namespace
        self._type_name = type_name
        self._source = source
        self._invalid: set[str] = set()
        self.names: dict[str, None] = {}
        self.error = ""
        self._counted: tuple[int, Counter[int]] | None = None

    def count_by_slot(self, slot_bits: int) -> Counter[int]:
        """Return the number of keys in each slot."""
        if self._counted is None or self._counted[0] != slot_bits:
            self._counted = slot_bits, Counter(slot_of(self._type_name, name, slot_bits) for name in self.names)
        return self._counted[1]

    async def refresh(self) -> bool:
        """Run the query, and return whether it succeeded."""
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_MS / 1000):
                result = self._source() if callable(self._source) else self._source
                listed = collect_keys(await result if inspect.isawaitable(result) else result)
        except (Exception, asyncio.CancelledError) as error:  # the query may await a task that was cancelled
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            if not self.error:
                text = "key query failed; retrying (a host keeps its last list, and does not join without one)"
                if isinstance(error, asyncio.CancelledError | StoreUnavailableError):
                    log.warning(text, type=self._type_name, traceback_of=error)
                else:
                    log.error(text, type=self._type_name, exc_info=error)
            self.error = repr(error)[:200]
            return False
        if self.error:
            log.warning("key query recovered", type=self._type_name)
        self.error = ""
        self._replace(listed)
        return True

    def _replace(self, listed: tuple[str, ...]) -> None:
        names: dict[str, None] = {}
        invalid = set()
        for name in listed:
            try:
                if not (isinstance(name, str) and name in self.names):
                    check_key(ActorKey(self._namespace, self._type_name, name))
                names[name] = None
            except StoreError as error:
                invalid.add(str(error))
        if new := sorted(invalid - self._invalid):
            log.warning("skipping invalid keys", type=self._type_name, count=len(new), errors=new[:10])
        if names != self.names:
            self._counted = None
        self.names, self._invalid = names, invalid
