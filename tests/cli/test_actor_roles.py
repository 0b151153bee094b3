"""`callboard actor` prints no secrets for a database role that may not read where they are."""

import pytest

from harness.cluster.postgres import PostgresServer
from harness.tools.docs import REPOSITORY
from tests.cli.test_actor import execute, fail, read, save


@pytest.mark.slow
async def test_role_needs_the_classes_or_the_option(database_server: PostgresServer) -> None:
    location = database_server.new_database()
    await save(location, {"a": b""})
    database_server.run_sql("CREATE ROLE viewer LOGIN")
    guide = (REPOSITORY / "spec/guide/troubleshooting.md").read_text().partition("## Inspect an actor")[2]
    await execute(location, guide.split("```sql")[1].split("```")[0].replace("support", "viewer"))
    store = f"--store={location.replace('callboard@', 'viewer@')}"
    assert (await read("show", "T", "a", store))["version"] == 1

    await execute(location, "REVOKE SELECT ON callboard_class FROM viewer")
    for command in (["show", "T", "a"], ["show", "T", "a", "--receipts"], ["drop-message", "T", "a", "m"]):
        error = await fail(*command, store)
        assert "--show-secrets" in error
        assert "GRANT SELECT ON callboard_class TO viewer;" in error
    assert (await read("list", "T", store))["ids"] == ["a"]
    assert (await read("show", "T", "a", store, "--show-secrets"))["version"] == 1
    assert "no pending message" in await fail("drop-message", "T", "a", "m", store, "--show-secrets")
