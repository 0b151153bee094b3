"""Tests that names and addresses can be copied from `callboard members` in a terminal of 80 columns."""

import pytest
from rich.console import Console

from tests.support.replicas import callboard, join, memory_settings, run_replica


@pytest.mark.parametrize(("name", "is_table"), [("web-1", True), ("shop-7d9f8c6b5-x2k4q-50100", False)])
async def test_members_splits_no_name_or_address(name, is_table, monkeypatch):
    monkeypatch.setattr("callboard.cli.printing.make_console", lambda: Console(width=80, markup=False))
    async with run_replica(memory_settings()) as replica:
        await callboard(replica, "namespace", "create", "default")
        await join(replica, name, namespace="default")
        await callboard(replica, "cordon", name)
        output = (await callboard(replica, "members")).output
    assert {name, f"{name}:7301", "cordoned"} <= set(output.split()), output
    assert max(map(len, output.splitlines())) <= 80
    assert output.startswith("host") == is_table
