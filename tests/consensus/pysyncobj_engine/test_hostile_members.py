"""Tests well-formed Raft messages with arbitrary values from a faulty member.

A replica may stop deliberately, for example if it sees two leaders in one term or a conflict with a committed entry. It
must never raise an unexpected exception.
"""

import asyncio
import random
from contextlib import suppress

import pytest

from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.codec import BadMessage
from callboard.consensus.pysyncobj_engine.options import CoreSettings
from tests.support.consensus.engine_cluster import EngineCluster

pytestmark = pytest.mark.virtual_time

SMALL = CoreSettings(snapshot_entries=12, keep_entries=2, chunk_bytes=64, batch_bytes=600)


def draw_number(generator: random.Random, around: int) -> int:
    """Return a number near `around`, or occasionally an extreme value."""
    if generator.random() < 0.15:
        return generator.choice([0, 1, 2, 2**31, 2**62, 10**9])
    return max(0, around + generator.randint(-4, 4))


def draw_message(generator: random.Random, term: int, index: int) -> codec.Message:
    """Return a random message with values near the receiver's term and index."""
    some_term, some_index = draw_number(generator, term), draw_number(generator, index)
    sequence = generator.choice([0, 10, 10**6])
    kind = generator.randrange(9)
    if kind == 0:
        return codec.RequestVote(some_term, some_index, draw_number(generator, term))
    if kind == 1:
        return codec.Vote(some_term)
    if kind == 2:
        return codec.RequestPreVote(some_term, some_index, draw_number(generator, term))
    if kind == 3:
        return codec.PreVote(some_term, draw_number(generator, term), granted=generator.random() < 0.5)
    if kind == 4:
        return codec.Acknowledge(
            sequence, some_term, some_index, reset=generator.random() < 0.3, success=generator.random() < 0.5
        )
    if kind == 5:
        data = generator.randbytes(generator.choice([0, 5, 200]))
        return codec.SnapshotChunk(
            sequence, some_term, some_index, draw_number(generator, term), 0, last=generator.random() < 0.2, data=data
        )
    if kind == 6:
        return codec.ReadIndex(draw_number(generator, 5))
    if kind == 7:
        return codec.ReadIndexReply(draw_number(generator, 1), some_index)
    entry_term = min(some_term, draw_number(generator, term))
    entries = [(b"\x00hostile", some_index + 1 + step, entry_term) for step in range(generator.randrange(4))]
    previous_term = min(entry_term, draw_number(generator, term))
    return codec.Append(sequence, some_term, draw_number(generator, index), some_index, previous_term, entries)


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
async def test_arbitrary_peer_messages_cause_no_unexpected_error(seed: int) -> None:
    generator = random.Random(seed)
    async with EngineCluster(settings=SMALL, seed=seed) as cluster:
        await cluster.leader()
        for step in range(30):
            await cluster.append(b"%d" % step)
        victim = generator.choice(cluster.replica_ids)
        impostors = cluster.others(victim)
        await cluster.isolate(victim)  # its responses must not disturb the other replicas
        for _ in range(150):
            view = cluster.view(victim)
            with suppress(BadMessage):
                cluster.inject_message(
                    victim, generator.choice(impostors), draw_message(generator, view.term, view.log[-1][1])
                )
            await asyncio.sleep(0.05)
        cluster.state_machines[victim].assert_order()
        assert "unexpected" not in str(cluster.failures.pop(victim, ""))
        await cluster.kill(victim)
