"""What each release stored opens, whole. The archives come from freeze.py, and need no git history."""

import json
import re
import shutil
import tarfile
from base64 import b64decode
from contextlib import suppress
from pathlib import Path

import asyncpg
import msgspec
import pytest

from callboard.core.state.feature_levels import HOSTS_LEVEL
from callboard.host import (
    Actor,
    CallSettings,
    Host,
    HostRefusedError,
    HostSettings,
    ReminderSettings,
    RuntimeLimits,
    method,
    persistent,
)
from callboard.protos.generated import admin_pb2
from callboard.transport import StatusError
from harness.cluster.etcd import EtcdCluster
from harness.cluster.processes import Cluster, ServerProcess, run_command, wait_until
from tests.releases.freeze import CORDONED, DIRECTORY
from tests.releases.program import (
    COURIER,
    DETAILS,
    DUE,
    NAME,
    POSTED,
    Blob,
    Courier,
    Inbox,
    Order,
    Parcel,
    Profile,
    add_with_keys,
    count_delayed,
    open_store,
    pack_with_key,
    read_error,
)
from tests.releases.shards import check_fences_rise, check_history

RELEASES = ["1.0.0", "1.1.0", "1.1.1", "2.0.0", "3.0.0", "4.0.0"]
LIMITS = RuntimeLimits(reminders=ReminderSettings(retry_max_ms=1_000))
"""A message that has been parked since its release would otherwise be looked at only once a minute."""
SETTINGS = HostSettings(calls=CallSettings(timeout_ms=120_000), limits=LIMITS)
CASES = [*(pytest.param(each, marks=pytest.mark.slow) for each in RELEASES[:-1]), RELEASES[-1]]
pytestmark = [pytest.mark.process, pytest.mark.parametrize("version", CASES)]


@pytest.fixture
def data(version: str, tmp_path: Path) -> Path:
    with tarfile.open(DIRECTORY / f"{version}.tar.xz") as archive:
        for member in archive:
            if content := archive.extractfile(member):
                (path := tmp_path / member.name).parent.mkdir(exist_ok=True)
                path.write_bytes(content.read())
    return tmp_path


def read_shards(record: Path, version: str) -> dict | None:
    return json.loads(record.read_text()) if RELEASES.index(version) >= RELEASES.index("4.0.0") else None


def with_data(cluster: Cluster, directory: Path) -> Cluster:
    shutil.copytree(directory, cluster.servers[0].data_dir, dirs_exist_ok=True)
    return cluster


async def check_marks(replica: ServerProcess) -> None:
    request = admin_pb2.ListMembersRequest(namespace="default", linearizable=True)
    reply = admin_pb2.ListMembersReply.FromString(await replica.call_admin("ListMembers", request.SerializeToString()))
    assert {each.name for each in reply.marked} == CORDONED


async def check_exchanged_tags_are_refused(replica: ServerProcess, place: str) -> None:
    """The stored record of the class, and its delayed message, show that this release would misread the message."""

    class Letter(msgspec.Struct, tag="parcel"):
        grams: int = 20

    class Parcel(msgspec.Struct, tag="letter"):
        grams: int = 500

    class Courier(Actor):
        type_name = COURIER.actor_type
        reminder_key = persistent(str)

        @method
        async def carry(self, item: Letter | Parcel) -> None: ...

    with pytest.raises(HostRefusedError, match="has changed parameter `item` of `carry`"):
        await Host(cluster=replica.address, actors=[Courier], store=open_store(place)).start()


async def check_courier(replica: ServerProcess, place: str) -> None:
    async def is_done() -> bool:
        has_reminded = bool(await host.client.actor(Courier, NAME).read())
        return has_reminded and await host.client.actor(Inbox, "posted").read() == POSTED

    await check_exchanged_tags_are_refused(replica, place)
    await (store := open_store(place)).open()
    host = Host(cluster=replica.address, actors=[Courier, Inbox], store=open_store(place), settings=SETTINGS)
    try:
        error = await read_error(store)
        assert await count_delayed(store) == 3
        async with host:
            await wait_until(is_done, what="the reminder runs, and the due messages arrive in order")
            assert error == f"ValueError: {await host.client.actor(Courier, NAME).read()}", "the run keeps its key"
            assert await pack_with_key(host) == Parcel(20)
        assert await count_delayed(store) == 1
    finally:
        await store.close()


async def follow_remedy_for_release_1(replica: ServerProcess, place: str) -> None:
    """A host refuses the feature level of 1.x, and the option that its error names is enough."""
    with pytest.raises(HostRefusedError, match="the cluster is at level 1") as refusal:
        await Host(cluster=replica.address, actors=[Blob], store=open_store(place)).start()
    (flags,) = re.findall(r"`callboard serve (.*?)`", str(refusal.value))
    await replica.stop()
    replica.command = [*replica.command, *flags.split()]
    replica.start()

    async def is_raised() -> bool:
        with suppress(StatusError):
            return (await replica.status()).feature_level == HOSTS_LEVEL
        return False

    await wait_until(is_raised, what="the level rises")


async def check_actors(replica: ServerProcess, place: str, version: str) -> None:
    if version.startswith("1."):
        await follow_remedy_for_release_1(replica, place)
    if not version.startswith(("1.", "2.")):
        await check_courier(replica, place)
    actors = [Profile, Blob, Inbox, Order]
    host = Host(cluster=replica.address, actors=actors, store=open_store(place), settings=SETTINGS)
    await host.start()
    try:
        entries = ({}, None) if version == "1.0.0" else ({-1: DETAILS, 300: DETAILS}, 1)
        assert await host.client.actor(Profile, NAME).read() == (DETAILS, {"once": b"payload", "yearly": b""}, *entries)
        assert await host.client.actor(Blob, NAME).read() == b"raw"
        if not version.startswith("1."):
            assert await add_with_keys(host) == (1, "declined after 1 lines")
            assert await host.client.actor(Order, NAME).describe() == (2, True, {"count"}, DUE)

        async def has_letters() -> bool:
            return await host.client.actor(Inbox, NAME).read() == ([] if version == "1.0.0" else ["a", "b"])

        await wait_until(has_letters, what="the stored messages arrive")
    finally:
        await host.kill()


async def check_replica(replica: ServerProcess, place: str, record: Path, version: str) -> None:
    await check_marks(replica)
    if shards := read_shards(record, version):
        await check_history(replica, shards)
    await check_actors(replica, place, version)
    if shards:
        await check_fences_rise(replica, shards)


async def test_raft_directory_and_sqlite_store(version: str, data: Path) -> None:
    assert any("snapshot" in each.name for each in (data / "raft").iterdir())
    async with with_data(Cluster(1), data / "raft") as cluster:
        await check_replica(cluster.servers[0], str(data / "state.db"), data / "raft-shards.json", version)


async def test_backup(version: str, data: Path) -> None:
    async with Cluster(1) as cluster:
        (replica,) = cluster.servers
        restored = await run_command("restore", str(data / "backup"), f"--address={replica.address}")
        assert restored.returncode == 0, restored.stderr
        await check_marks(replica)
        assert (await replica.status()).feature_level >= HOSTS_LEVEL
        if shards := read_shards(data / "raft-shards.json", version):
            await check_fences_rise(replica, shards)


async def test_etcd_keys_and_postgres_dump(version: str, data: Path, database_server) -> None:
    dsn = database_server.new_database()
    connection = await asyncpg.connect(dsn)
    await connection.execute(re.sub(r"(?m)^\\.*", "", (data / "postgres.sql").read_text()))  # without psql's commands
    await connection.close()
    keys = {b64decode(key): b64decode(value) for key, value in json.loads((data / "etcd.json").read_text()).items()}
    assert any(b"snapshot" in key for key in keys)
    with EtcdCluster(data / "server") as etcd:
        for key, value in keys.items():
            etcd.put(key, value)
        async with with_data(Cluster(1, "etcd", flags=etcd.flags), data / "etcd") as cluster:
            await check_replica(cluster.servers[0], dsn, data / "etcd-shards.json", version)
