"""Runs this checkout, and saves what it stores as tests/releases/VERSION.tar.xz.

    python -m tests.releases.freeze

It needs etcd and PostgreSQL. It never replaces an archive.
"""

import asyncio
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from base64 import b64encode
from pathlib import Path

from callboard import __version__
from callboard.protos.generated import admin_pb2
from harness.cluster.etcd import EtcdCluster
from harness.cluster.postgres import PostgresServer, find_postgres
from harness.cluster.processes import REPOSITORY, Cluster
from tests.releases.shards import lend_shards

DIRECTORY = Path(__file__).parent
CORDONED = {f"spare-{number}" for number in range(30)}
"""Enough changes for a snapshot, and for a log after it."""


async def fill(cluster: Cluster, place: str, backup: Path, shards: Path) -> None:
    (replica,) = cluster.servers

    async def run(*arguments: str) -> None:
        command = [sys.executable, "-m", *arguments]
        await asyncio.to_thread(subprocess.run, command, cwd=REPOSITORY, check=True)

    await run("tests.releases.program", replica.address, place)
    async with lend_shards(replica, shards):  # so that both the snapshot and the log have moves of shards
        for name in sorted(CORDONED):
            request = admin_pb2.MarkHostRequest(namespace="default", host=name, cordoned=True)
            await replica.call_admin("MarkHost", request.SerializeToString())
    await run("callboard.cli.main", "backup", str(backup), f"--address={replica.address}")
    await replica.stop()


async def freeze(work: Path, data: Path) -> None:
    async with Cluster(1, flags=["--raft-snapshot-entries=20"]) as cluster:
        await fill(cluster, str(data / "state.db"), data / "backup", data / "raft-shards.json")
        shutil.copytree(cluster.servers[0].data_dir, data / "raft")
    with EtcdCluster(work / "etcd") as etcd, PostgresServer() as server:
        dsn = server.new_database()
        program = ["tests.releases.frequent_snapshots"]
        async with Cluster(1, "etcd", flags=etcd.flags, program=program) as cluster:
            await fill(cluster, dsn, work / "backup", data / "etcd-shards.json")
            shutil.copytree(cluster.servers[0].data_dir, data / "etcd")
        everything = b64encode(b"\0").decode()
        found = etcd.call_gateway("/v3/kv/range", {"key": everything, "range_end": everything})["kvs"]
        lasting = {each["key"]: each.get("value", "") for each in found if "lease" not in each}
        (data / "etcd.json").write_text(json.dumps(lasting, indent=0))
        dump = [find_postgres() / "pg_dump", "--inserts", f"--file={data / 'postgres.sql'}", dsn]
        await asyncio.to_thread(subprocess.run, dump, check=True)


def remove_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def main() -> None:
    if (path := DIRECTORY / f"{__version__}.tar.xz").exists():
        sys.exit(f"{path} exists, and what a release has stored does not change")
    with tempfile.TemporaryDirectory() as work, tempfile.TemporaryDirectory() as data:
        asyncio.run(freeze(Path(work), Path(data)))
        with tarfile.open(path, "x:xz") as archive:
            for each in sorted(Path(data).iterdir()):
                archive.add(each, each.name, filter=remove_owner)


if __name__ == "__main__":
    main()
