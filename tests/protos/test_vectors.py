"""Tests the code against spec/vectors.json. Other implementations rely on those values, so they must never change."""

import hashlib
import json
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import ParseDict

from callboard.core.hosts.tables import patch
from callboard.core.state.slot_records import SlotTable, slot_of
from callboard.core.state.table_view import HostEntry, TableView, make_view
from callboard.protos.convert import decode_delta
from callboard.protos.generated import host_pb2

VECTORS = json.loads((Path(__file__).parents[2] / "spec" / "vectors.json").read_text(encoding="utf-8"))


def parse_view(view: dict[str, Any]) -> TableView:
    hosts = [
        HostEntry(int(each["incarnation"]), each["name"], each["address"], tuple(sorted(each["labels"].items())))
        for each in view["hosts"]
    ]
    tables = {
        name: SlotTable(tuple(map(int, table["owners"])), tuple(map(int, table["since"])))
        for name, table in view["tables"].items()
    }
    return make_view(int(view["version"]), view["slot_bits"], {each.incarnation: each for each in hosts}, tables)


@pytest.mark.parametrize("vector", VECTORS["slots"])
def test_slot_matches_vector(vector: dict[str, Any]) -> None:
    assert slot_of(vector["actor_type"], vector["actor_id"], vector["slot_bits"]) == vector["slot"]
    assert slot_of(vector["actor_type"], vector["actor_id"], 64) == int(vector["hash"], 16)


@pytest.mark.parametrize("vector", VECTORS["digests"], ids=itemgetter("name"))
def test_digest_matches_vector(vector: dict[str, Any]) -> None:
    assert parse_view(vector["view"]).digest.hex() == vector["digest"]
    assert hashlib.blake2b(bytes.fromhex(vector["msgpack"]), digest_size=16).hexdigest() == vector["digest"]


@pytest.mark.parametrize("vector", VECTORS["deltas"], ids=itemgetter("name"))
def test_delta_matches_vector(vector: dict[str, Any]) -> None:
    before, message = parse_view(vector["before"]), ParseDict(vector["delta"], host_pb2.TableDelta())
    if vector["after"] is None:
        with pytest.raises(ValueError, match=r"delta|digest|changes"):
            patch(before, decode_delta(message))
    else:
        assert patch(before, decode_delta(message)) == parse_view(vector["after"])
    assert before == parse_view(vector["before"])
