"""Tests the checks of the network suite, which `make verify` runs."""

import json

import pytest

from harness.deployments.network.caller import ACTORS, DEFINITE
from harness.deployments.network.history import CheckError, History


def parse(*outcomes: tuple[float, int | str]) -> History:
    """Return a history in which actor 0 has these outcomes, and all others respond every second."""
    calls = [(at, actor, at) for at in range(1, 31) for actor in range(1, ACTORS)]
    lines = map(json.dumps, [*calls, *((at, 0, outcome) for at, outcome in outcomes)])
    return History.parse("\n".join(["a log line", *lines, "[31, 0"]))


def test_short_outage_passes() -> None:
    assert parse((10, 1), (12, "failed"), (20, 3)).check(0, 30) == "332 writes, 1 errors, gap 10.0 s"


@pytest.mark.parametrize(
    ("outcomes", "problem"),
    [
        ([(10, 1), (20, 1)], "a write was lost"),
        ([(10, 1), (20, 3)], "a call ran twice"),
        ([(10, 1), (12, f"{DEFINITE}BusyError"), (20, 3)], "although it was rejected"),
        ([(5, 1), (25, 2)], "unserved for 20.0 s"),
        ([(10, 1), (20, "failed")], "unserved for 20.0 s; last error: failed"),
        ([], "unserved for 30.0 s"),
    ],
)
def test_lost_write_or_long_outage_is_detected(outcomes: list[tuple[float, int | str]], problem: str) -> None:
    with pytest.raises(CheckError, match=problem):
        parse(*outcomes).check(0, 30)
