"""Encodes batches of store operations for the functions in `schema`.

A batch is one statement, which checks each access before it writes and skips locked rows. A savepoint for each access
would overflow PostgreSQL's subtransaction cache. A batch that only replaces states and puts entries needs no loop,
which halves the cost for each row; a separate queue for those would double the commits of a mixed load.
"""

from collections.abc import Iterable, Sequence
from itertools import accumulate

import msgspec

from callboard.host.common.errors import StoreError
from callboard.host.stores.base import ActorKey, MessageId, ReminderChange
from callboard.host.stores.batching import RolledBackError
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.postgres.sessions import Session

UPDATED, _SKIPPED = {"outcome": "done"}, {"outcome": "retry"}
"""The results of `callboard_update` for one request, in the form of `callboard_batch`."""
encode_json = msgspec.json.Encoder(enc_hook=str.__str__).encode  # the hook converts subclasses of str


class Request(msgspec.Struct):
    """One store operation, with the fields that `callboard_batch` expects."""

    kind: str
    key: ActorKey
    fence: int
    expected: int | None = None
    state: bytes | None = None
    changes: Sequence[ReminderChange] = ()
    name: str | None = None
    delivered: Sequence[MessageId] = ()
    added_messages: int = 0
    entries: Sequence[tuple[bytes, bytes | None]] = ()
    is_update: bool = False
    """It only replaces the state and puts entries, and `callboard_update` has not skipped it yet."""


class _Update(msgspec.Struct, omit_defaults=True):
    """A request to `callboard_update`. `start` (from 1) and `size` locate its state among those of the batch."""

    number: int
    type: str
    id: str
    fence: int
    expected: int | None
    start: int
    size: int
    puts: int = 0
    bounds: list[int] | None = None
    """Where the key and the value of each of the `puts` start, and where the last value ends."""


async def update_states(connection: Session, namespace: str, requests: list[Request]) -> list[object]:
    """Run a batch that only replaces states and puts entries, which costs much less than `callboard_batch`."""
    rows, parts, start = [], [], 1
    for number, each in enumerate(requests):
        state = each.state or b""
        row = _Update(number, each.key.actor_type, each.key.actor_id, each.fence, each.expected, start, len(state))
        rows.append(row)
        parts.append(state)
        start += row.size
        if each.entries:
            puts = [part or b"" for entry in dict(each.entries).items() for part in entry]
            bounds = list(accumulate(map(len, puts), initial=start))
            row.puts, row.bounds, start = len(puts) // 2, bounds, bounds[-1]
            parts += puts
    fields, states = _encode_fields(rows, requests[0].key), b"".join(parts)
    written = await connection.fetch("SELECT * FROM callboard_update($1, $2, $3)", namespace, fields, states)
    outcomes: list[object] = [UPDATED] * len(requests)
    if len(written) < len(requests):
        for number in set(range(len(requests))).difference(*written):
            outcomes[number], requests[number].is_update = _SKIPPED, False
    return outcomes


def join_states(requests: list[Request]) -> bytes:
    """Return the new states and entries of a batch as one value."""
    parts = []
    for each in requests:
        if each.state:
            parts.append(each.state)
        if each.entries:
            parts += [value for _, value in each.entries if value]
    return b"".join(parts)


def encode_requests(requests: list[Request]) -> str:
    """Return the JSON for `callboard_batch` or `callboard_read`. Raises RolledBackError for an invalid field."""
    return _encode_fields(map(_describe_request, requests), requests[0].key)


def _encode_fields(fields: Iterable[object], key: ActorKey) -> str:
    try:
        return encode_json(list(fields)).decode()
    except (TypeError, ValueError, OverflowError) as error:
        raise RolledBackError(StoreError(f"{key}: {error}")) from None


def _describe_request(request: Request) -> dict[str, object]:
    key = request.key
    fields: dict[str, object] = {
        "kind": request.kind,
        "namespace": key.namespace,
        "type": key.actor_type,
        "id": key.actor_id,
        "position": key.position,
        "fence": request.fence,
    }
    if request.expected is not None:
        fields["expected"] = request.expected
    if request.state is not None:
        fields["state_bytes"] = len(request.state)
    if request.changes:
        fields["changes"] = list(map(_describe_change, request.changes))
    if request.name is not None:
        fields["name"] = request.name
    if request.added_messages:
        fields["added_messages"] = request.added_messages
    if request.entries:
        fields["entry_keys"] = [_hex(entry_key) for entry_key, _ in request.entries]
        fields["entry_bytes"] = [None if value is None else len(value) for _, value in request.entries]
    if len(request.delivered) == 1:
        fields["delivered"] = _describe_message(request.delivered[0])
    elif request.delivered:  # revision 6 would ignore the list and leave the rows, but it fails for the empty name
        fields["delivered"], fields["all_delivered"] = {"name": ""}, list(map(_describe_message, request.delivered))
    return fields


def _describe_message(message: MessageId) -> dict[str, object]:
    sender = {"type": message.sender.actor_type, "position": message.sender.position, "id": message.sender.actor_id}
    return {**sender, "name": message.name, "token": message.token}


def describe_read(key: ActorKey, wanted: EntryRange) -> dict[str, object]:
    """Return a request to `callboard_read_entries`."""
    return {
        "namespace": key.namespace,
        "type": key.actor_type,
        "id": key.actor_id,
        "position": key.position,
        "first": _hex(wanted.first),
        "stop": _hex(wanted.end),
        "count": wanted.limit,
        "backward": wanted.reverse,
        "skipped": list(map(_hex, wanted.skipped)),
    }


def _hex(value: bytes) -> str:
    return "\\x" + value.hex()


def _describe_change(change: ReminderChange) -> dict[str, object]:
    fields: dict[str, object] = {"name": change.name, "if_token": change.if_token}
    if (new := change.reminder) is not None:
        fields.update(due_ms=new.due_at_ms, period_ms=new.period_ms, payload=_hex(new.payload), token=new.token)
        fields.update(schedule=new.schedule, attempts=new.attempts, unfinished=new.unfinished, set_ms=new.set_ms)
    return fields
