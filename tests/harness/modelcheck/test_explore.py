"""Tests the specification explorer in a real browser."""

import re
from pathlib import Path

import pytest

from harness.modelcheck.explore.__main__ import GRAPHS, REPOSITORY, build_pages, write
from harness.modelcheck.explore.content import read_comments, specified_name
from harness.modelcheck.explore.tours import RULES, TOURS
from harness.modelcheck.manifest import load_suite
from harness.modelcheck.modules import read_whole_text
from tests.support.browser import find_readability_problems, open_page

DUPLICATE = "MCUpstreamBarrier_BadDoubleActivation"
MOVE = "MCExclusiveHandoff_Small"


def test_each_guided_tour_uses_a_model_with_a_counterexample() -> None:
    suite = load_suite(REPOSITORY / "tla")
    mutants = {f"{each.module}.{each.name}" for each in suite.mutants}
    assert TOURS.keys() <= {each.name for each in suite.configs if each.violates} | mutants


def test_each_tour_states_its_rule_and_describes_its_actions() -> None:
    suite = load_suite(REPOSITORY / "tla")
    mutants = {f"{each.module}.{each.name}": each for each in suite.mutants}
    configs = [suite.config(mutants[name].config if name in mutants else name) for name in TOURS]
    violated = {
        mutants[name].killed_by if name in mutants else config.violates
        for name, config in zip(TOURS, configs, strict=True)
        if name in mutants or config.kind != "reachability"
    }
    assert violated == RULES.keys()
    for module in {each.source.with_suffix(".tla") for each in configs}:
        actions = re.findall(r"(?m)^\\\* @actor.*\n(?:\\\*.*\n)*(\w+)", read_whole_text(module))
        assert actions
        assert set(map(specified_name, actions)) - read_comments(module).keys() == set(), module.name


@pytest.mark.slow
async def test_explorer_steps_forward_and_back(tmp_path: Path) -> None:
    target = tmp_path / "explore.html"
    content = build_pages([DUPLICATE], {MOVE: GRAPHS[MOVE]})
    write(target, content)
    async with open_page(target.as_uri(), viewport={"width": 400, "height": 800}) as page:
        await page.focus("#choices button")
        for _ in content[0]["steps"]:
            await page.keyboard.press("Enter")
        assert await find_readability_problems(page) == []
        assert RULES["SingleActivation"] in await page.inner_text("#story")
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
        await page.goto(link.replace(f"{MOVE}/", f"{MOVE}%2F") + ".9%")
        await page.reload()
        assert await page.inner_text("#state") == state, "a damaged link leads as far as it can"
        await page.goto("about:blank")
        await page.goto(f"{target.as_uri()}#bad%")
        assert TOURS[DUPLICATE].explanation in await page.inner_text("#story")
        await page.screenshot(path=tmp_path / "explorer.png")
