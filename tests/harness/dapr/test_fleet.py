"""Tests that benchmark sidecars use the real protocol and converge only on complete tables."""

import pytest

from harness.cluster.processes import DEADLINE_S
from harness.dapr.fleet import Fleet, split_table
from tests.support.replicas import run_replica


@pytest.mark.slow
async def test_sidecars_converge_after_joins_and_leaves() -> None:
    async with run_replica() as replica:
        fleet = Fleet([f"127.0.0.1:{replica.grpc_port}"], lambda _number: ("Cart", "Lamp"))
        try:
            fleet.join(range(20))
            assert await fleet.wait_for_agreement(DEADLINE_S) > 0
            members = replica.state.namespaces["default"].members
            assert len(members) == 20
            fleet.leave(19)
            await fleet.wait_for_agreement(DEADLINE_S)
            assert set(members) - set(replica.state.namespaces["default"].members) == {"10.0.0.19:50002"}
            fleet.types_of = lambda _number: ("Cart", "Lamp", "Desk")
            fleet.join([20])
            with pytest.raises(TimeoutError, match="of 20 sidecars hold the same table"):
                await fleet.wait_for_agreement(0.5)
        finally:
            fleet.close()


def test_table_of_any_size_is_extracted_from_an_encoded_message() -> None:
    for size, length in ((0, b"\x00"), (127, b"\x7f"), (128, b"\x80\x01"), (70_000, b"\xf0\xa2\x04")):
        assert split_table(b"\x0a" + length + b"t" * size + b"\x12\x04lock") == (b"t" * size, b"\x12\x04lock")
    assert split_table(b"\x12\x04lock") == (b"", b"\x12\x04lock")
