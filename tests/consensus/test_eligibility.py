"""Tests when an ineligible replica of the embedded engine starts an election."""

from __future__ import annotations

from random import Random

import pytest

from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.core import Core
from callboard.consensus.pysyncobj_engine.journal import Journal
from callboard.consensus.pysyncobj_engine.options import CoreSettings
from harness.simulation.disk import SimDisk
from tests.consensus.state_machine import ListMachine


@pytest.mark.parametrize("peer_is_eligible", [True, False])
def test_an_ineligible_replica_gives_eligible_peers_one_election_timeout(peer_is_eligible: bool) -> None:
    now_ms, campaigns_ms, disk = 0, [], SimDisk()

    def send(_peer_id: str, payload: bytes) -> bool:
        if isinstance(codec.decode(payload), codec.RequestPreVote):
            campaigns_ms.append(now_ms)
        return True

    Journal.create(disk, "d").close()
    core = Core(
        "r1",
        ("r2", "r3"),
        disk=disk,
        state_machine=ListMachine(),
        send=send,
        clock=lambda: now_ms / 1000,
        generator=Random(1),
        directory_id="d",
    )
    core.set_eligible(False)
    core.on_connected("r2")
    core.receive("r2", codec.encode(codec.Eligibility(peer_is_eligible)))
    while now_ms < 5000:
        now_ms += 50
        core.tick()
    assert (campaigns_ms[0] > CoreSettings().election_max_ms) is peer_is_eligible
