"""Replicas whose processor was too slow for a while serve their hosts again. Hosts must not dial them ever anew."""

from __future__ import annotations

import pytest

from callboard.core.hosts import connection
from callboard.testing.virtual_time import run
from harness.simulation.starvation import starve


@pytest.mark.simulated
def test_hosts_stop_to_dial_anew_once_the_processor_is_fast_enough() -> None:
    assert run(starve()) == 0


@pytest.mark.control
def test_hosts_that_dial_at_a_fixed_interval_keep_replicas_overloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "TIMEOUT_DOUBLINGS_MAX", 0)
    assert run(starve()) > 0
