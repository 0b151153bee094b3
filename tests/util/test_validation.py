"""Tests the validation of names and addresses."""

import pytest

from callboard.host import HostSettings
from callboard.util.validation import NAME_BYTES_MAX, SettingError, find_name_problem


def test_empty_and_overlong_names_are_rejected() -> None:
    accepted = [find_name_problem("name", "n" * size) is None for size in (0, 1, NAME_BYTES_MAX, NAME_BYTES_MAX + 1)]
    assert accepted == [False, True, True, False]


def test_invalid_metrics_address_is_rejected() -> None:
    with pytest.raises(SettingError, match="metrics"):
        HostSettings(metrics="nowhere")
