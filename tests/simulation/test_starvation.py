"""Tests that replicas recover from overload once its cause is gone."""

import pytest

from callboard.core.hosts import connection
from callboard.placement import quorum_probe
from callboard.testing.virtual_time import run
from harness.simulation.starvation import CALLBACK_MS, Recovery, starve

pytestmark = [pytest.mark.slow, pytest.mark.simulated]
RECOVERED = Recovery(served_percent=100, evictions=0)


@pytest.mark.parametrize(("hosts", "callback_ms", "watch_s"), [(100, 2, 10), (400, CALLBACK_MS, 40)])
def test_all_hosts_recover_from_starvation_without_eviction(hosts: int, callback_ms: float, watch_s: int) -> None:
    assert run(starve(hosts, callback_ms, watch_s)) == RECOVERED


@pytest.mark.control
def test_probes_without_backoff_prolong_the_overload(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (connection, quorum_probe):
        monkeypatch.setattr(module, "probe_backoff_ms", lambda _view: 0)
    assert run(starve(100, 2, 10)) != RECOVERED
