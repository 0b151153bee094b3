"""The receipts of idempotent calls in `callboard actor show`."""

import json
from collections.abc import Mapping
from typing import Any

import msgspec

from callboard.cli.errors import RejectedError
from callboard.cli.printing import format_timestamp, print_stored_facts
from callboard.cli.stored_values import ValueDecoder
from callboard.cli.terminal import echo, print_json
from callboard.host.common.idempotency import AnswerKind
from callboard.host.serialization.secrets import name_result
from callboard.host.stores.base import ActorKey
from callboard.host.stores.direct import StoreReader
from callboard.host.stores.entries import EntryKeys
from callboard.host.stores.rows.receipts import CALLERS_KEYS, GENERATED_KEYS, decode_receipt
from callboard.util.text import quote


def count_receipts(counts: Mapping[EntryKeys, int]) -> dict[str, int]:
    """Return the numbers of receipts for callers' keys and for generated ones, given those of all entries."""
    return {"keys": counts.get(CALLERS_KEYS, 0), "generated": counts.get(GENERATED_KEYS, 0)}


async def read_receipts(
    key: ActorKey, after: str | None, limit: int, decoder: ValueDecoder, reader: StoreReader
) -> tuple[list[dict[str, Any]], str | None]:
    """Return the JSON fields of a page of callers' keys, and its last key if more follow. Raises RejectedError."""
    if CALLERS_KEYS not in await reader.count_entries(key):
        return [], None
    try:
        wanted = CALLERS_KEYS.select(after, None, limit + 1)
    except ValueError:
        raise RejectedError(f"--after {after!r:.80} is not a valid key") from None
    page = [
        {"key": CALLERS_KEYS.decode(name), **_describe(stored, key.actor_type, decoder)}
        for name, stored in (await reader.list_entries(key, wanted)).items()
    ]
    return page[:limit], page[limit - 1]["key"] if page[limit:] else None


def print_receipts(page: list[dict[str, Any]], last: str | None, output: str) -> None:
    """Print the result of `read_receipts`."""
    if output == "json":
        print_json({"receipts": page, "next": last})
        return
    for each in page:
        facts = {
            "method": each["method"],
            "expires": each["expires_at_ms"] and format_timestamp(each["expires_at_ms"]),
            "result": None if each["error"] else json.dumps(each["result"], ensure_ascii=False),
            "error": each["error"],
        }
        print_stored_facts("key", each["key"], facts)
        echo()
    if last is not None:
        echo(f"For the next page, pass --after {quote(last)}", err=True)
    elif not page:
        echo("No receipts with a caller's key", err=True)


def _describe(stored: bytes, actor_type: str, decoder: ValueDecoder) -> dict[str, Any]:
    # Late, because `actor show` needs protobuf only for this.
    from google.protobuf.message import DecodeError

    from callboard.protos.generated import actors_pb2

    fields: dict[str, Any] = dict.fromkeys(("method", "expires_at_ms", "result", "error"))
    try:
        receipt = decode_receipt(stored)
        fields |= {"method": receipt.method, "expires_at_ms": receipt.expires_ms}
        if receipt.kind is AnswerKind.RESULT:
            fields["result"] = decoder.decode(actor_type, name_result(receipt.method), receipt.payload)
        else:
            failure = actors_pb2.Failure.FromString(receipt.payload)
            fields["error"] = f"{failure.error_type or 'unknown outcome'}: {failure.text}"
    except (ValueError, TypeError, RecursionError, DecodeError, msgspec.DecodeError) as error:
        fields["error"] = f"cannot decode the receipt: {error}"
    return fields
