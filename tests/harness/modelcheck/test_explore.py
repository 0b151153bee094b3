"""Tests the specification explorer in a real browser."""

from pathlib import Path

import pytest

from harness.modelcheck.explore.__main__ import GRAPHS, REPOSITORY, build_pages, write
from harness.modelcheck.explore.tours import TOURS
from harness.modelcheck.manifest import load_suite
from tests.support.browser import open_page

DUPLICATE = "MCUpstreamBarrier_BadDoubleActivation"
MOVE = "MCExclusiveHandoff_Small"


def test_each_guided_tour_uses_a_model_with_a_counterexample() -> None:
    suite = load_suite(REPOSITORY / "tla")
    mutants = {f"{each.module}.{each.name}" for each in suite.mutants}
    assert TOURS.keys() <= {each.name for each in suite.configs if each.violates} | mutants


@pytest.mark.slow
async def test_explorer_steps_forward_and_back(tmp_path: Path) -> None:
    target = tmp_path / "explore.html"
    content = build_pages([DUPLICATE], {MOVE: GRAPHS[MOVE]})
    write(target, content)
    async with open_page(target.as_uri()) as page:
        for _ in content[0]["steps"]:
            await page.click("#choices button")
        assert "SingleActivation does not hold here." in await page.inner_text("#choices")
        assert TOURS[DUPLICATE].explanation in await page.inner_text("#story")
        await page.select_option("#page", MOVE)
        assert await page.is_hidden("#story")
        await page.click("#choices button:has-text('Accept')")
        state, link = await page.inner_text("#state"), page.url
        assert "live yes" in state
        await page.click("#back")
        assert "live yes" not in await page.inner_text("#state")
        await page.goto(link)
        await page.reload()
        assert await page.inner_text("#state") == state, "a link leads to the same state"
