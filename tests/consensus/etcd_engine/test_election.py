"""Tests the etcd engine's leader election."""

import asyncio
from unittest.mock import Mock

import pytest

from callboard.consensus.etcd_engine.election import Election
from callboard.consensus.etcd_engine.errors import HistoryCompacted
from callboard.consensus.etcd_engine.layout import Keys


@pytest.mark.virtual_time
async def test_election_watch_resumes_after_compaction() -> None:
    client = Mock(watch=Mock(side_effect=HistoryCompacted("forgotten")))
    election = Election(
        client, Keys("/test"), "me", ttl_s=3, on_lease=Mock(), on_change=Mock(), on_head=Mock(), applied_index=int
    )
    watching = asyncio.ensure_future(election.watch())
    for revision in (1, 9):
        election.set_candidates([], revision)
        await asyncio.sleep(10)
    assert [each.args[2] for each in client.watch.call_args_list] == [2, 10]
    watching.cancel()
