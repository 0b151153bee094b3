"""A host of 1.1.1 rejects a key, and loses no receipt."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from callboard.host import Actor, PostgresStore, SqliteStore, method, persistent
from callboard.testing import ActorTestCluster, run
from harness.cluster.processes import REPOSITORY
from harness.deployments.runbooks.earlier_wheel import RELEASES, unpack_wheel
from tests.host.idempotent.accounts import HOUR

OLD_PROGRAM = """
import sys, msgspec, pytest
from callboard.host import Actor, BadCallError, PostgresStore, SqliteStore, method, persistent
from callboard.testing import ActorTestCluster, run

class Wallet(Actor):
    cents = persistent(int)

    @method
    async def add(self, cents: int = 1) -> int:
        self.cents += cents
        return self.cents

    @method
    async def close(self) -> int:
        await self.context.delete()
        return self.cents

async def main(place):
    async with ActorTestCluster([Wallet], store=(PostgresStore if "://" in place else SqliteStore)(place)) as cluster:
        with pytest.raises(BadCallError, match="-key"):
            await cluster.client.call("Wallet", "a", "add", msgspec.msgpack.encode({"-key": ["k", False]}))
        print(await cluster.client.actor(Wallet, "a").close())

run(main(sys.argv[1]))
"""


class Wallet(Actor):
    cents = persistent(int)

    @method(idempotent=HOUR)
    async def add(self, cents: int = 1) -> int:
        self.cents += cents
        return self.cents


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    commit = RELEASES["1.1.1"]
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=REPOSITORY, check=False).returncode:
        pytest.skip(f"this checkout lacks the commit of 1.1.1, {commit}")
    return os.environ | {"PYTHONPATH": str(unpack_wheel(commit, tmp_path_factory.mktemp("release")))}


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_receipts_survive_a_deletion_by_the_earlier_release(
    kind: str, released: dict[str, str], request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    place = str(tmp_path / "state.db")
    if kind == "postgres":
        place = request.getfixturevalue("database_server").new_database()

    def close_with_old_host() -> int:
        return int(subprocess.check_output([sys.executable, "-c", OLD_PROGRAM, place], env=released, cwd=tmp_path))

    async def add(*keys: str) -> list[int]:
        store = PostgresStore(place) if kind == "postgres" else SqliteStore(place)
        async with ActorTestCluster([Wallet], store=store) as cluster:
            return [await cluster.client.actor(Wallet, "a", idempotency_key=key).add(5) for key in keys]

    assert close_with_old_host() == 0  # this creates the store
    assert run(add("first", "second")) == [5, 10]
    assert close_with_old_host() == 10
    assert run(add("second", "third")) == [10, 5]
