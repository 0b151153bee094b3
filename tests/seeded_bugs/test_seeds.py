"""Tests that a stale recorded seed fails its test, and that recording replaces it."""

import json
from pathlib import Path

import pytest

from tests.seeded_bugs.seeds import RECORDING, RecordedSeeds


@pytest.fixture
def seeds(tmp_path: Path) -> RecordedSeeds:
    (file := tmp_path / "seeds.json").write_text(json.dumps({"rare": 20, "other": 30}))
    return RecordedSeeds("walks", file)


def test_stale_seed_fails_without_a_search(seeds: RecordedSeeds) -> None:
    tried: list[int] = []
    with pytest.raises(pytest.fail.Exception, match=r"rare .* is stale.* -m tests\.seeded_bugs\.seeds walks"):
        seeds.require("rare", tried.append, range(100))
    assert tried == [20]


def test_bug_without_a_record_gets_only_the_first_seeds(seeds: RecordedSeeds) -> None:
    seeds.require("common", lambda seed: seed == 4, range(100))
    with pytest.raises(pytest.fail.Exception, match=r"common .* needs a recorded seed"):
        seeds.require("common", lambda seed: seed == 5, range(100))


@pytest.mark.parametrize(("failing", "record"), [({2, 20}, {"rare": 20}), ({9, 50}, {"rare": 9}), ({2}, {})])
def test_recording_replaces_only_a_stale_seed(
    failing: set[int], record: dict[str, int], seeds: RecordedSeeds, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(RECORDING, "1")
    seeds.require("rare", failing.__contains__, range(100))
    assert seeds.read() == record | {"other": 30}


def test_recording_fails_if_no_seed_finds_the_bug(seeds: RecordedSeeds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(RECORDING, "1")
    with pytest.raises(AssertionError, match="no seed below 100 finds rare"):
        seeds.require("rare", lambda _: False, range(100))
