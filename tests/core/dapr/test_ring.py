"""Tests Dapr's hash ring with golden values and boundary hashes.

Its property tests are in tests/properties/reference/test_models.py.
"""

import pytest

from callboard.core.dapr.ring import Ring, ring_hash, virtual_nodes


def test_ring_hashes_match_golden_values() -> None:
    assert ring_hash("123") == 13625949068923063526
    assert ring_hash("abc") == 958453735928201402
    assert ring_hash("actor-0") == 8565325387243509141
    assert virtual_nodes("192.168.1.83:60992", 5) == (
        11414427053803968138,
        6110756290993384529,
        13876541546109691082,
        12165331075625862737,
        9528020266818944582,
    )
    assert virtual_nodes("192.168.1.89:62362", 3) == (13384490355354205375, 11281728843146723001, 694935339057032644)


def test_names_with_a_common_prefix_can_share_virtual_nodes() -> None:
    shorter, longer = "10.0.0.1:5000", "10.0.0.1:50002"
    built = Ring([longer, shorter])
    shared = f"{shorter}21"
    assert shared == f"{longer}1"
    assert built.lookup(shared) == shorter
    assert Ring([longer]).lookup(shared) == longer


def test_the_ring_wraps_around() -> None:
    places = {ring_hash(f"{host}0"): host for host in "abc"}
    beyond = next(actor_id for actor_id in map(str, range(1000)) if ring_hash(actor_id) > max(places))
    assert Ring("abc", replication_factor=1).lookup(beyond) == places[min(places)]


def test_empty_rings_own_nothing() -> None:
    assert Ring([]).lookup("a") is None
    assert Ring(["h"], replication_factor=0).lookup("a") is None
    assert Ring(["h", "h"]).hosts == ("h",)
    with pytest.raises(ValueError, match="replication factor -1 is negative"):
        Ring(["h"], replication_factor=-1)
