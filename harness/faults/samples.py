"""Samples of what a process believes about placement: its table version, and the owners of some fixed actor ids."""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Any

from callboard.core.state.slot_records import slot_of
from callboard.core.state.table_view import TableView
from callboard.host import Client

ACTOR_TYPE = "Journal"
SAMPLED_IDS = tuple(f"sample-{number}" for number in range(32))
SAMPLE_PERIOD_S = 0.2


def digest_owners(owners: Iterable[str | None]) -> str:
    """Return a short digest of the owners of SAMPLED_IDS."""
    return blake2b(repr(list(owners)).encode(), digest_size=6).hexdigest()


def sample_view(view: TableView) -> dict[str, Any]:
    """Return the version and the owners in a table, as fields of a placement note."""
    table, slots = view.tables.get(ACTOR_TYPE), (slot_of(ACTOR_TYPE, each, view.slot_bits) for each in SAMPLED_IDS)
    owners = (view.hosts.get(table.owners[slot]) if table else None for slot in slots)
    return {"version": view.version, "owners": digest_owners(each.name if each else None for each in owners)}


def sample_client(client: Client) -> dict[str, Any]:
    """Return the version and the owners by which a client routes now, as fields of a placement note."""
    view, owners = client._invoker.tables.view, (client.owner(ACTOR_TYPE, each) for each in SAMPLED_IDS)  # noqa: SLF001
    return {
        "version": view.version if view else 0,
        "owners": digest_owners(each.name if each else None for each in owners),
    }
