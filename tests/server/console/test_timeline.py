"""Tests the console for a namespace of agents, and its view of the owners over time."""

import re
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import expect

from callboard.core.state.shards import SHARD_TYPE
from callboard.core.state.slot_records import Cause
from callboard.server.console.timeline import render_timeline
from harness.cluster.processes import DEADLINE_S
from tests.support.browser import find_readability_problems, open_page
from tests.support.replicas import callboard, run_replica
from tests.support.shards import NAMESPACE, change_agents, create_shards

WAIT_MS = DEADLINE_S * 1000


@pytest.mark.slow
@pytest.mark.parametrize(("shards", "agents"), [(12, 3), (16_384, 5)])
async def test_owners_over_time_are_readable(shards: int, agents: int, chromium: str, tmp_path: Path) -> None:
    async with run_replica() as replica:
        await create_shards(replica, shards)
        await change_agents(replica, *(f"kv-{number}" for number in range(agents - 1)), ago_s=500)
        await change_agents(replica, f"kv-{agents - 1}", ago_s=400)
        await change_agents(replica, leaving=("kv-1",), cause=Cause.CRASHED, ago_s=300)
        await change_agents(replica, "kv-1", ago_s=280)
        await callboard(replica, "drain", "kv-0", f"--namespace={NAMESPACE}")
        async with open_page(f"http://127.0.0.1:{replica.healthz_port}/", chromium) as page:
            causes = ["an operator drained kv-0", "returned from kv-0", "kv-1 crashed", "evened out from", "no owner"]
            await expect(page.locator("#timeline .causes")).to_contain_text(causes, timeout=WAIT_MS)
            await expect(page.locator("#record")).to_contain_text("The record begins at")
            await page.get_by_role("button", name="kv-2", exact=True).click()
            assert not re.search(r"(?i)\b(actors?|slots?|turns?)\b", await page.inner_text("main"))
            await page.get_by_role("button", name="kv-2", exact=True).click()
            for width in (400, 1280):
                await page.set_viewport_size({"width": width, "height": 800})
                await page.screenshot(path=tmp_path / f"timeline-{shards}-{width}.png", full_page=True)
                assert await find_readability_problems(page) == []

            await page.get_by_label("Find a shard").fill(str(shards - 1))
            await page.keyboard.press("Enter")
            await expect(page.locator("#found")).to_contain_text(f"Shard {shards - 1} belongs to kv-", timeout=WAIT_MS)
            await expect(page.locator("#owners-title")).to_have_text(f"Owners of shard {shards - 1} over time")
            await expect(page.locator("#tenures li").last).to_contain_text("had no owner")
            await page.locator("#owners").screenshot(path=tmp_path / f"shard-{shards}.png")


async def test_the_rows_of_a_large_fleet_stay_short_and_account_for_every_shard() -> None:
    async with run_replica() as replica:
        await create_shards(replica, 1000)
        await change_agents(replica, *(f"kv-{number:02}" for number in range(39)))
        await change_agents(replica, "new")
        rows: Any = render_timeline(replica.state.host_namespaces[NAMESPACE], SHARD_TYPE)["rows"]
    assert [(len(row["shares"]), sum(slots for _, slots, _ in row["shares"])) for row in rows] == [(5, 1000)] * 2
    assert rows[0]["shares"][0] == ("new", 25, 25)
    assert rows[0]["moves"][0]["reason"].endswith(" and 21 more")
