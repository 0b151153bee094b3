"""A password in a form that cannot work is refused with the cause, and without showing it."""

import traceback
from codecs import BOM_UTF8
from collections.abc import Iterator
from pathlib import Path

import pytest

from callboard.host import PostgresStore, StoreUnavailableError
from callboard.host.common.errors import StoreNotYetError
from harness.cluster.postgres import PostgresServer
from tests.host.stores.databases import open_store

pytestmark = pytest.mark.slow

SECRET = "correct-horse"  # noqa: S105
LINE = f"*:*:*:app:{SECRET}"


@pytest.fixture(scope="module")
def dsn() -> Iterator[str]:
    with PostgresServer() as server:
        server.run_sql(f"CREATE ROLE app LOGIN SUPERUSER PASSWORD '{SECRET}'")
        rules = Path(server.run_sql("SHOW hba_file"))
        rules.write_text(f"host all app 127.0.0.1/32 scram-sha-256\n{rules.read_text()}")
        server.stop()
        server.start()
        yield server.new_database().replace("callboard@", "app@")


async def check_refusal(dsn: str, cause: str) -> None:
    with pytest.raises(StoreUnavailableError, match=cause) as raised:
        await PostgresStore(dsn, timeout_ms=60_000).open()
    assert not isinstance(raised.value, StoreNotYetError), "a host would keep retrying"
    assert SECRET not in "".join(traceback.format_exception(raised.value))


async def test_line_break_after_a_password_is_named(dsn: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGPASSWORD", f"{SECRET}\n")
    await check_refusal(dsn, "PGPASSWORD ends with a line break")
    await check_refusal(dsn.replace("app@", f"app:{SECRET}%0D%0A@"), "the URL's password ends with a line break")
    await check_refusal(dsn.replace("app@", "app:wrong@"), 'authentication failed for user "app"$')


@pytest.mark.filterwarnings("ignore:password file")
@pytest.mark.parametrize(
    ("content", "mode", "cause"),
    [
        (f"{SECRET}\n".encode(), 0o600, "each of its lines must be HOST:PORT"),
        (LINE.encode("utf-16"), 0o600, "must be UTF-8"),
        (BOM_UTF8 + LINE.encode(), 0o600, "byte order mark"),
        (LINE.encode(), 0o644, "give it mode 600"),
        (None, 0, "is unreadable: No such file"),
    ],
    ids=["only the password", "UTF-16", "byte order mark", "readable by all", "missing"],
)
async def test_unusable_password_file_is_named(
    dsn: str, tmp_path: Path, content: bytes | None, mode: int, cause: str
) -> None:
    file = tmp_path / "pgpass"
    if content is not None:
        file.write_bytes(content)
        file.chmod(mode)
    await check_refusal(f"{dsn}?passfile={file}", cause)
    file.write_bytes(f"{LINE}\r\n".encode())
    file.chmod(0o600)
    async with open_store(f"{dsn}?passfile={file}") as store:
        await store.ping("shop")
