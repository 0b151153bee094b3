"""A pytest plugin for the `catches` marker, by which a test claims that it detects a seeded bug."""

import json
import re
import zlib
from argparse import ArgumentTypeError
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve


def catching(bug: str, *values: object) -> Any:
    """Return a marked case for a parametrized test whose first parameter is the name of a seeded bug."""
    return pytest.param(bug, *values, marks=pytest.mark.catches(bug), id=bug)


def list_claimed_bugs(item: pytest.Item) -> list[str]:
    """Return the names in a test's `catches` markers."""
    return [name for marker in item.iter_markers("catches") for name in marker.args or [""]]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--claims-file", type=Path, help="Write the ids of the tests that catch each bug, as JSON.")
    parser.addoption(
        "--catches-share",
        type=_parse_share,
        metavar="K/N",
        help="Divide the slow tests that catch a seeded bug into N shares, and run only the Kth. Other tests all run.",
    )


def _parse_share(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise ArgumentTypeError(f"{text!r} is not a share, such as 2/5")
    return int(found[1]), int(found[2])


def _is_shared_out(item: pytest.Item) -> bool:
    marker = item.get_closest_marker("catches")
    return bool(marker and not marker.kwargs.get("tests_product") and item.get_closest_marker("slow"))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out the other shares. A test's share depends only on its id, so a new test moves no other."""
    if share := config.getoption("--catches-share"):
        number, shares = share
        others = {
            each for each in items if _is_shared_out(each) and zlib.crc32(each.nodeid.encode()) % shares != number - 1
        }
        config.hook.pytest_deselected(items=list(others))
        items[:] = [each for each in items if each not in others]


def pytest_collection_finish(session: pytest.Session) -> None:
    if path := session.config.getoption("--claims-file"):
        claims: dict[str, list[str]] = {}
        for item in session.items:
            for name in list_claimed_bugs(item):
                claims.setdefault(name, []).append(item.nodeid)
        path.write_text(json.dumps(claims))


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let `-k BUG` select the tests that catch a bug."""
    item.extra_keyword_matches.update(list_claimed_bugs(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Fail a test that passes without injecting its bug. Otherwise, a marker on any test would count as a catch."""
    markers = [marker for marker in item.iter_markers("catches") if not marker.kwargs.get("in_subprocess")]
    pending = {name for marker in markers for name in marker.args}
    with pytest.MonkeyPatch.context() as patched:
        for name in pending:
            _discard_on_injection(name, pending, patched)
        result = yield
    assert not pending, f"the test claims {', '.join(sorted(pending))}, but does not inject it"
    return result


def _discard_on_injection(name: str, pending: set[str], patched: pytest.MonkeyPatch) -> None:
    from harness.seeded_bugs import BUGS  # reads all declarations, which most tests do not need

    bug = BUGS[name]

    def prepare(monkeypatch: pytest.MonkeyPatch) -> None:
        pending.discard(name)
        bug.prepare(monkeypatch)

    patched.setitem(BUGS, name, evolve(bug, prepare=prepare))
