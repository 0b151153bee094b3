"""Tests that database URLs are parsed unambiguously, and that the password is sent only to the server."""

import asyncio
import logging
import struct
import traceback
from contextlib import closing
from urllib.parse import quote

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from callboard.host import PostgresStore, StoreUnavailableError
from harness.cluster.postgres import PostgresServer

MARKER = "qzx"
PIECES = st.sampled_from([*"@:/?#%&=+,[] \n\\", "%40", "5432", MARKER]) | st.characters(codec="utf-8", min_codepoint=1)
PASSWORDS = st.lists(PIECES, max_size=5).map(lambda pieces: "".join(pieces) + MARKER)
USUAL = "postgresql://app:{password}@{server}/shop?sslmode=disable"
VALID = [USUAL, "postgresql://app@{server}/shop?sslmode=disable&password={password}"]
MISTYPED = [
    "app:{password}@{server}/shop",
    "host={server} password={password}",
    "jdbc:postgresql://{server}/shop?password={password}",
    "postgresql://app@{server}/shop?sslmode=disable?password={password}",
]


async def log_in(template: str, password: str) -> tuple[list[str], str]:
    """Open a store on a fake server. Return the passwords that the server received, and all error texts and reprs."""
    received, shown = [], ""

    async def ask(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readexactly(int.from_bytes(await reader.readexactly(4)) - 4)
            writer.write(b"R" + struct.pack("!ii", 8, 3))
            received.append((await reader.readexactly(int.from_bytes((await reader.readexactly(5))[1:]) - 4))[:-1])

    async with await asyncio.start_server(ask, "127.0.0.1") as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            store = PostgresStore(template.format(password=password, server=address), timeout_ms=60_000)
            shown = repr([store, vars(store), *(getattr(each, "__dict__", None) for each in vars(store).values())])
            await store.open()
        except (ValueError, StoreUnavailableError) as error:
            shown += "".join(traceback.format_exception(error)) + repr(error.__context__)
    return [each.decode() for each in received], shown


@pytest.mark.slow
@settings(suppress_health_check=list(HealthCheck))
@given(password=PASSWORDS, template=st.sampled_from(VALID + MISTYPED))
@example(password=f"a@{MARKER}", template=USUAL)
@example(password=f"5432?{MARKER}", template=USUAL)
@example(password=f"a&{MARKER}={MARKER}", template=VALID[1])
def test_password_reaches_only_the_server(caplog: pytest.LogCaptureFixture, password: str, template: str) -> None:
    caplog.set_level(logging.DEBUG)
    received, shown = asyncio.run(log_in(template, quote(password, safe="")))
    assert received == ([password] if template in VALID else [])
    received, shown_unescaped = asyncio.run(log_in(template, password))
    if template in VALID and "%" not in password:
        assert received == [password] or (not received and "in a password, write" in shown_unescaped)
    assert MARKER not in shown + shown_unescaped + caplog.text


@pytest.mark.parametrize(
    ("rest", "name"),
    [
        ("db1,db2:6432/shop", "db1:5432,db2:6432/shop"),
        ("db/shop?port=6432\n", "db:6432/shop"),
        ("[::1]:1,[::2]", "[::1]:1,[::2]:5432"),
        ("?host=a,b&port=1,2&dbname=shop", "a:1,b:2/shop"),
        ("%2Frun%2Fpostgresql/shop", "/run/postgresql:5432/shop"),
        ("app@/shop?host=/cloudsql/project:region:db", "/cloudsql/project:region:db:5432/shop"),
    ],
)
def test_server_addresses_are_parsed(rest: str, name: str) -> None:
    assert PostgresStore(f"postgres://{rest}").name == f"postgresql://{name}"


@pytest.mark.parametrize(
    ("rest", "text"),
    [
        ("db/shop?host=other", "sets host twice"),
        ("db:1/shop?port=2", "sets port twice"),
        ("db,/shop", "not a valid database URL"),
        ("app:%ff@db", "% as %25"),
        ("db:65536", "a port is a number up to 65535"),
        ("a,b?port=1,2,3", "3 ports for 2 servers"),
        ("db?schema=public", "unsupported parameter 'schema': remove it"),
        ("db?channel_binding=require", "channel_binding=require, but the store supports only prefer or disable"),
        ("db?target_session_attrs=standby", "target_session_attrs=standby"),
        ("db?sslmode=on", "sslmode=on"),
        ("db?sslrootcert=system", "the path of a readable file"),
        ("db?sslrootcert=/", "the path of a readable file"),
        ("db?ssl=true", "use sslmode=verify-full"),
        ("db?connect_timeout=soon", "a whole number of seconds"),
    ],
)
def test_invalid_url_is_rejected_at_creation(rest: str, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        PostgresStore(f"postgresql://{rest}")


async def test_libpq_parameters_work(database_server: PostgresServer) -> None:
    query = "channel_binding=prefer&connect_timeout=60&keepalives=1&application_name=shop&options=-c%20work_mem%3D7MB"
    store = PostgresStore(f"{database_server.new_database()}?{query}", timeout_ms=60_000)
    await store.open()
    async with store._sessions.borrow() as session:
        assert [await session.fetchval(f"SHOW {name}") for name in ("application_name", "work_mem")] == ["shop", "7MB"]
    await store.close()
