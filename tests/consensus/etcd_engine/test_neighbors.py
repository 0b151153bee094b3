"""Tests that the etcd engine harms neither other applications nor other clusters in its etcd."""

import asyncio
from base64 import b64encode
from contextlib import asynccontextmanager
from urllib.error import HTTPError

import pytest

from callboard.consensus.etcd_engine import bootstrap
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import EngineStartError
from harness.cluster.etcd import EtcdCluster
from harness.cluster.processes import wait_until
from tests.support.consensus.conformance import TIMEOUT_MS
from tests.support.consensus.state_machine import ListMachine

pytestmark = [pytest.mark.slow, pytest.mark.process]


@pytest.fixture
def start(etcd1, tmp_path):
    """Empty etcd, and return a context manager that runs the only replica of a cluster."""
    etcd1.delete(b"/")
    etcd1.delete(b"z")

    @asynccontextmanager
    async def start(prefix, etcd=etcd1, **options):
        directory = tmp_path / prefix.replace("/", "-")
        settings = EtcdSettings(data_dir=directory, endpoints=etcd.endpoints[0], prefix=prefix, **options)
        engine = settings.build("a", ListMachine())
        try:
            await engine.start()
            yield engine
        finally:
            await engine.stop()

    return start


async def write_two_snapshots(engine):
    await wait_until(lambda: engine.leadership().is_local, what="the replica leads")
    for _ in range(2):
        await engine.propose(b"command", timeout_ms=TIMEOUT_MS)
        assert await engine.write_snapshot()


async def compacts(etcd, engine):
    """Return whether snapshots discard the revision that is current now."""
    request = {"key": b64encode(b"any").decode()}
    request["revision"] = etcd.call_gateway("/v3/kv/range", request)["header"]["revision"]
    await write_two_snapshots(engine)
    try:
        etcd.call_gateway("/v3/kv/range", request)
    except HTTPError as error:
        with error:
            return b"has been compacted" in error.read()
    return False


@pytest.mark.parametrize("key", ["/app/setting", "zoo", "/callboard/theirs", "/app/log/1", "/app/identity"])
async def test_history_of_other_applications_is_kept_and_that_is_reported(etcd1, start, key, caplog):
    async with start("/callboard"):
        etcd1.put(key.encode(), b"value")
    async with start("/callboard") as engine:
        await wait_until(lambda: key in engine.status().compaction_error, what="the replica names the key")
        assert "not compacting etcd's history" in caplog.text
        assert not await compacts(etcd1, engine)


async def test_each_compaction_looks_for_other_applications_but_ignores_other_clusters(etcd1, start):
    async with start("/other/log") as other, start("/callboard") as engine:
        await write_two_snapshots(other)
        assert await compacts(etcd1, engine)
        etcd1.put(b"/newcomer", b"value")
        assert not await compacts(etcd1, engine)
        assert "/newcomer" in engine.status().compaction_error
        etcd1.delete(b"/newcomer")
        assert await compacts(etcd1, engine)
        assert not engine.status().compaction_error


@pytest.mark.parametrize("wanted", [True, False])
async def test_explicit_flag_decides_alone(etcd1, start, wanted):
    etcd1.put(b"/app/setting", b"value")
    async with start("/callboard", compact_history=wanted) as engine:
        assert await compacts(etcd1, engine) is wanted
        assert not engine.status().compaction_error


async def test_user_who_sees_only_its_prefix_assumes_neighbors(start, tmp_path):
    (password := tmp_path / "password").write_text("secret")
    with EtcdCluster(tmp_path / "etcd") as etcd:
        etcd.add_user("keeper", "secret", prefix="/teams/log", root_password="secret")
        async with start("/teams/logistics", etcd, user="keeper", password_file=password) as engine:
            await wait_until(lambda: "cannot see" in engine.status().compaction_error, what="a probe")
        with pytest.raises(EngineStartError, match="among the keys of a cluster under /teams,"):
            async with start("/teams/log/a", etcd, user="keeper", password_file=password):
                pass


@pytest.mark.parametrize("inner", ["/a/log", "/a/election/b", "/a/b"])
@pytest.mark.parametrize("is_outer_first", [True, False])
async def test_nested_prefixes_are_refused(etcd1, start, inner, is_outer_first):
    first, second = ("/a", inner) if is_outer_first else (inner, "/a")
    async with start(first) as engine:
        with pytest.raises(EngineStartError, match="--etcd-prefix"):
            async with start(second):
                pass
        assert etcd1.count_keys(f"{second}/identity".encode()) == 0
        await write_two_snapshots(engine)


@pytest.mark.parametrize(("slow", "fast"), [("/a", "/a/log"), ("/a/log", "/a")])
async def test_nested_prefix_is_refused_if_the_other_cluster_appears_after_the_checks(start, monkeypatch, slow, fast):
    check = bootstrap._check_outer_prefixes

    async def be_overtaken(*arguments, **options):
        monkeypatch.undo()
        conditions = await check(*arguments, **options)
        async with start(fast):
            return conditions

    monkeypatch.setattr(bootstrap, "_check_outer_prefixes", be_overtaken)
    with pytest.raises(EngineStartError, match=f"etcd prefix {slow} "):
        async with start(slow):
            pass


async def test_other_keys_around_the_prefix_are_no_obstacle(etcd1, start):
    etcd1.put(b"/apps/identity", b"another application's")
    async with start("/apps/a") as one, start("/apps/a-2") as two:
        await asyncio.gather(write_two_snapshots(one), write_two_snapshots(two))
