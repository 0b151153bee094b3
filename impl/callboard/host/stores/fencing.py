"""The rule by which every store checks a fencing token, atomically with each operation.

A store remembers the highest fencing token seen for each actor, and rejects operations with lower ones. This stops a
host that paused between its lease check and its write (tla/stores/FencedCommits.tla):

1. Host A has token 7. It passes its lease check, and pauses before its commit reaches the store.
2. A's lease expires, and the leader grants the actor to host B with token 8.
3. B loads the actor's state. The load records token 8, although it changes no state.
4. A resumes. The store rejects its commit, because 7 is lower than 8.

If A's commit arrives before step 3, it is accepted, and B loads it like any earlier one. In neither order does it
overwrite anything that B has read or written. `find_fence_error` is the rule, and `MemoryStore` its shortest use. The
SQLite and PostgreSQL stores apply it in the transaction of each operation.

A store also keeps an ownership record for each namespace. The upper half of a token is its generation, and only tokens
of the record's generation are accepted. A cluster that takes over a store starts a new generation. The old cluster's
hosts can then neither read nor write, and no leftover token, however high, can lock out the new ones.
"""

from collections.abc import Iterable
from typing import LiteralString, cast

from callboard.core.state.versions import COUNTER_BITS
from callboard.host.common.errors import StaleFenceError, StoreError, StoreTakenError
from callboard.host.stores.base import ActorKey, FencedActor
from callboard.host.stores.checks import check_key
from callboard.util.text import format_command

TOKEN_REQUIRED = "the namespace has policy exclusive in this store, so a write without a fencing token is rejected"  # noqa: S105

type SqlValue = str | int


# @spec: tla/handoff/ExclusiveTurns.tla::StoreAccepts, StoreRejects
# @spec: tla/stores/FencedCommits.tla::StoreCommits
def find_fence_error(key: ActorKey, fence: int, newest: int, min_fence: int) -> StaleFenceError | None:
    """Check a fencing token.

    Generations must be equal, so a host of a previous cluster is rejected even if its generation is higher.

    Args:
        key: The actor.
        fence: The operation's token.
        newest: The last token recorded for the actor.
        min_fence: The token in the namespace's ownership record, or 0 if there is none.

    Returns:
        The error to raise, or None if the store may proceed and record `fence`.
    """
    if fence == 0:  # no token; the store checks separately whether it allows that for a write
        return None
    generation = fence >> COUNTER_BITS
    store_generation = min_fence >> COUNTER_BITS
    if generation != store_generation:
        return StoreTakenError(
            f"{key}: this host's placement cluster (generation {generation}) has lost the state store to another "
            f"cluster (generation {store_generation}): stop the hosts of one of them; "
            f"`{format_command('callboard namespace take-store', key.namespace)}` gives the store to the cluster "
            "that it is sent to"
        )
    # An equal token passes, because an owner uses the same one for all its operations. A token that another generation
    # left behind does not count, or it could lock out the cluster that has the store now.
    if fence < newest and generation == newest >> COUNTER_BITS:
        return StaleFenceError(f"{key}: fence {fence} is older than {newest}: another host serves the actor now")
    return None


def make_missing_token_error(key: ActorKey) -> StaleFenceError:
    """Build the error for a write with token 0 to a namespace whose ownership record is not unfenced."""
    return StaleFenceError(f"{key}: {TOKEN_REQUIRED}")


def build_fence_arguments(actor: FencedActor) -> tuple[SqlValue, ...]:
    """Return the SQL arguments of `fence_check`: namespace, type, id, token and position. Raises StoreError."""
    if not actor.fence:
        raise StoreError(f"fence_check needs policy `exclusive`: namespace {actor.namespace!r} has no fencing tokens")
    key = ActorKey(actor.namespace, actor.actor_type, actor.actor_id)
    check_key(key)
    return actor.namespace, actor.actor_type, actor.actor_id, actor.fence, key.position


def render_sql(template: str, arguments: Iterable[SqlValue], *, text: str) -> LiteralString:
    """Return an SQL statement with the arguments inlined.

    Strings are hex-encoded and wrapped in the dialect's `text` template. No driver interprets hex digits, so the result
    is as safe as the `LiteralString` that psycopg requires.
    """

    def literal(value: SqlValue) -> str:
        return text.format(value.encode().hex()) if isinstance(value, str) else f"{value:d}"

    return cast("LiteralString", template.format(", ".join(map(literal, arguments))))  # type: ignore[redundant-cast]
