"""Tests the host's settings and the durations derived from them."""

from random import Random

import pytest

from callboard.core.state.slot_records import LEASE_MS_MAX, HandoffSettings
from callboard.host import CallSettings
from callboard.host.client.settings import PAYLOAD_BYTES_LIMIT
from callboard.host.common.limits import ReminderSettings, add_jitter, shorten_for_drift
from tests.support.endless import HOUR_MS


def test_duration_is_shortened_for_clock_drift() -> None:
    assert [shorten_for_drift(1100, error_ppm) for error_ppm in (0, 100_000)] == [1100, 900]


def test_settings_have_upper_bounds() -> None:
    assert "exceeds the maximum" in (HandoffSettings(lease_ms=LEASE_MS_MAX + 1).find_problem() or "")
    assert (
        ReminderSettings().compute_crash_backoff_ms(4) == ReminderSettings().compute_crash_backoff_ms(1000) == HOUR_MS
    )
    with pytest.raises(ValueError, match="payload_bytes_max: 1073741825 is above"):
        CallSettings(payload_bytes_max=PAYLOAD_BYTES_LIMIT + 1)


def test_jitter_only_shortens_a_delay() -> None:
    assert {add_jitter(8, Random(seed)) for seed in range(50)} == {6, 7, 8}
