"""The page that steps through the specification, in a real browser."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.modelcheck.explore.__main__ import GRAPHS, TOURS, build_pages, write
from tests.support.browser import page_of

DUPLICATE = "MCUpstreamBarrier_BadDoubleActivation"
MOVE = "MCExclusiveHandoff_Small"


@pytest.mark.slow
async def test_a_tour_leads_to_its_end_and_a_model_goes_both_ways(tmp_path: Path) -> None:
    target = tmp_path / "explore.html"
    content = build_pages({DUPLICATE: TOURS[DUPLICATE]}, {MOVE: GRAPHS[MOVE]})
    write(target, content)
    async with page_of(target.as_uri()) as page:
        for _ in content[0]["steps"]:
            await page.click("#choices button")
        assert "SingleActivation does not hold here." in await page.inner_text("#choices")
        await page.select_option("#page", MOVE)
        await page.click("#choices button:has-text('Accept')")
        state, link = await page.inner_text("#state"), page.url
        assert "live yes" in state
        await page.click("#back")
        assert "live yes" not in await page.inner_text("#state")
        await page.goto(link)
        await page.reload()
        assert await page.inner_text("#state") == state, "a link leads to the same state"
