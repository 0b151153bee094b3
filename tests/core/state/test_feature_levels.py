"""Tests that old logs and snapshots still replay to the same state, as upgrades require."""

import json

import pytest

from callboard.core.state import snapshot
from callboard.core.state.commands import KINDS, decode_request, encode_request
from callboard.core.state.feature_levels import KNOWN_FEATURE_LEVEL
from tests.core.state import feature_level_fixture
from tests.core.state.feature_level_fixture import DIRECTORY
from tests.support.log_driver import replay

REWRITE = "`apply` has changed: see tests/core/state/feature_level_fixture.py"


@pytest.mark.parametrize("level", range(1, KNOWN_FEATURE_LEVEL + 1))
def test_logs_of_each_level_replay_to_the_recorded_state(level: int) -> None:
    kinds = set()
    for name, expected in json.loads((DIRECTORY / f"level_{level}.json").read_text()).items():
        entries = [bytes.fromhex(line) for line in expected["log"]]
        requests = [decode_request(entry) for entry in entries]
        kinds |= {type(request.command) for request in requests}
        assert [encode_request(request) for request in requests] == entries, f"{name}: the command encoding changed"
        state, replies = replay(entries)
        assert replies == expected["answers"], f"{name}: {REWRITE}"
        saved = bytes.fromhex(expected["snapshot"])
        assert snapshot.encode_state(state) == saved, f"{name}: {REWRITE}"
        assert snapshot.decode_state(saved) == state, name
    assert kinds == set(KINDS.values()) or level < KNOWN_FEATURE_LEVEL, "the logs do not cover every kind of command"


def test_fixture_of_a_level_is_never_replaced(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    (path := tmp_path / f"level_{KNOWN_FEATURE_LEVEL}.json").write_text("released")
    monkeypatch.setattr(feature_level_fixture, "DIRECTORY", tmp_path)
    with pytest.raises(SystemExit, match="add a new one"):
        feature_level_fixture.main()
    assert path.read_text() == "released"
