"""Checks the model of etcd, on which `make properties ONLY=etcd` relies, against real etcd."""

import asyncio
from contextlib import aclosing, asynccontextmanager
from random import Random

import pytest

from callboard.consensus.etcd_engine.client import EtcdClient, compare_create, delete, put, read
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable, HistoryCompacted
from callboard.consensus.interface import NotApplied, OutcomeUnknown, ReadFailed
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from callboard.testing.links import Links
from callboard.testing.virtual_time import run
from harness.cluster.etcd import EtcdCluster
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.consensus.conformance import TIMEOUT_MS, EngineConformance
from tests.support.consensus.etcd_cluster import ModelEtcdCluster
from tests.support.consensus.etcd_model import EtcdModel
from tests.support.consensus.etcd_replicas import EtcdReplicas
from tests.support.consensus.etcd_store import RELATIONS, TARGETS

pytestmark = pytest.mark.slow
KEYS = [b"/a/1", b"/a/2", b"/a/3", b"/b"]
RANGES = [*((key, b"") for key in KEYS), (b"/a/", b"/a0"), (b"/a/2", b"\0"), (b"/b", b"/a")]


@asynccontextmanager
async def connect(endpoints):
    """Yield a client that waits for an answer instead of repeating a request."""
    client = EtcdClient(endpoints, attempt_timeout_ms=TIMEOUT_MS)
    await client.open()
    try:
        yield client
    finally:
        await client.close()


def run_on_model(scenario):
    async def main():
        etcd = EtcdModel(Links(Random(0)))
        with etcd.serve():
            return await scenario(etcd)

    return run(main())


def draw_transaction(random, revision):
    def draw_compare():
        (key, end), target = random.choice(RANGES), random.choice(list(TARGETS))
        wanted = b"x" if target == rpc.Compare.VALUE else random.choice([0, 1, revision - 1, revision])
        relation = random.choice([rpc.Compare.EQUAL, *RELATIONS])
        return rpc.Compare(key=key, range_end=end, target=target, result=relation, **{TARGETS[target]: wanted})

    def draw_steps():
        puts = [put(key, random.choice([b"x", b"y"]), lease_id=random.choice([0, 0, 1, 2])) for key in KEYS]
        writes = random.choice([[], [delete(*random.choice(RANGES))], random.sample(puts, 1), random.sample(puts, 2)])
        steps = [*writes, read(*random.choice(RANGES), limit=random.choice([0, 1]))]
        return random.sample(steps, len(steps))

    return [draw_compare() for _ in range(random.randrange(3))], draw_steps(), draw_steps()


async def collect_events(client, start, *, deletions):
    """Write a marker, and return the events up to it."""
    marker, events = await client.txn([], [put(b"/a/marker", b"")], timeout_ms=TIMEOUT_MS), []
    async with aclosing(client.watch(b"/a/", b"/a0", start, deletions=deletions)) as replies:
        async for reply in replies:
            events += reply.events
            if events and events[-1].kv.mod_revision == marker.header.revision:
                break
    return events


def summarize(reply):
    """Leave out what the model does not know, such as member ids and the number of keys in a range."""
    match reply:
        case rpc.RangeResponse():
            return list(reply.kvs), reply.more
        case rpc.TxnResponse():
            return reply.header.revision, reply.succeeded, [summarize(each.response_range) for each in reply.responses]
    return reply


async def send_random_requests(endpoints):
    random, answers, revision, compacted = Random(1), [], 1, 0
    limit = {"timeout_ms": TIMEOUT_MS}
    async with connect(endpoints) as client:
        for _ in range(700):
            lease_id, kind = random.choice([1, 2]), random.randrange(100)
            # etcd before 3.4.36 omits a deletion at the very revision that was compacted.
            recent = max(compacted + 1, revision - 3) if random.random() < 0.7 else max(1, compacted - 1)
            if kind < 70:
                request = client.txn(*draw_transaction(random, revision), **limit)
            elif kind < 78:
                request = client.range(*random.choice(RANGES), limit=random.choice([0, 2]), **limit)
            elif kind < 81:
                request = client.find_key(random.choice(KEYS), **limit)
            elif kind < 88:
                request = client.grant_lease(lease_id, 3600, **limit)
            elif kind < 92:
                request = client.revoke_lease(lease_id, **limit)
            elif kind < 95:
                request = client.keep_alive(lease_id, **limit)
            elif kind < 97:
                target = random.choice([-1, revision, revision + 100])
                request, compacted = client.compact(target, **limit), revision if target == revision else compacted
            else:
                request = collect_events(client, recent, deletions=random.random() < 0.5)
            try:
                reply = await request
            except (EtcdRejected, HistoryCompacted) as error:
                reply = str(error).replace(client.endpoint, "")
            revision = reply.header.revision if isinstance(reply, rpc.TxnResponse) else revision
            answers.append(summarize(reply))
    return answers


@pytest.mark.process
def test_model_answers_random_requests_as_etcd_does(tmp_path):
    with EtcdCluster(tmp_path) as etcd:
        real = asyncio.run(send_random_requests(etcd.endpoints))
    modelled = run_on_model(lambda etcd: send_random_requests(etcd.endpoints))
    for number, (one, other) in enumerate(zip(real, modelled, strict=True)):
        assert one == other, f"request {number}"


async def examine_minority(endpoint, lose_quorum):
    """Return which requests a member answers without a quorum."""
    local = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"/k", serializable=True))
    async with connect([endpoint]) as client, aclosing(client.watch(b"/w", b"", 0, deletions=True)) as watch:
        await client.grant_lease(1, 3600, timeout_ms=TIMEOUT_MS)
        await client.txn([], [put(b"/k", b"old")], timeout_ms=TIMEOUT_MS)
        await anext(watch)
        lose_quorum()
        with pytest.raises(EtcdUnreachable, match="no leader"):
            await anext(watch)
        brief = {"timeout_ms": 1500}
        requests = {
            "read": client.range(b"/k", **brief),
            "transaction that reads": client.txn([], [read(b"/k")], **brief),
            "partly serializable transaction": client.txn([], [local], [read(b"/k")], **brief),
            "serializable transaction": client.txn([], [local], timeout_ms=TIMEOUT_MS),
            "comparison alone": client.txn([compare_create(b"/k", 0)], [], timeout_ms=TIMEOUT_MS),
            "write": client.txn([], [put(b"/k", b"new")], **brief),
            "renewal": client.keep_alive(1, **brief),
        }
        replies = await asyncio.gather(*requests.values(), return_exceptions=True)
    return {
        name: summarize(one)
        for name, one in zip(requests, replies, strict=True)
        if not isinstance(one, EtcdUnreachable)
    }


@pytest.mark.process
def test_minority_of_the_model_answers_what_one_of_etcd_does(tmp_path):
    with EtcdCluster(tmp_path, 3) as etcd:
        real = asyncio.run(examine_minority(etcd.endpoints[0], lambda: [each.kill() for each in etcd.members[1:]]))
    assert list(real) == ["serializable transaction", "comparison alone"]
    assert real == run_on_model(
        lambda etcd: examine_minority(etcd.endpoints[0], lambda: etcd.isolate(etcd.members["e1"]))
    )


@pytest.mark.process
@pytest.mark.catches("etcd_head_is_read_locally", tests_product=True)
async def test_minority_of_real_etcd_confirms_no_read_and_no_write(tmp_path):
    with EtcdCluster(tmp_path / "etcd", 3) as etcd:
        async with EtcdReplicas(["a"], etcd, tmp_path) as cluster:
            index, engine = (await cluster.append(b"one")).index, cluster.engine("a")
            for member in etcd.members[1:]:
                member.kill()
            with pytest.raises(ReadFailed):
                await engine.read_barrier(timeout_ms=3000)
            with pytest.raises((NotApplied, OutcomeUnknown)):
                await engine.propose(b"two", timeout_ms=1000)
            with inject_bug(BUGS["etcd_head_is_read_locally"]):  # the minority is reachable, and could answer
                assert await engine.read_barrier(timeout_ms=10 * TIMEOUT_MS) >= index


@pytest.mark.virtual_time
class TestOnModel(EngineConformance):
    """The engine passes the same suite on the model as on real etcd."""

    @pytest.fixture
    async def cluster(self, tmp_path):
        cluster = ModelEtcdCluster(["a", "b", "c"], tmp_path)
        with cluster.etcd.serve():
            await cluster.start_all()
            yield cluster
            await cluster.heal()
            await cluster.close()
