"""Tests the etcd engine's settings."""

from __future__ import annotations

from typing import Any

import pytest

from callboard.consensus.etcd_engine.settings import EtcdSettings


@pytest.mark.parametrize(
    "settings",
    [{"endpoints": "etcd.example:2379", "allow_plaintext": True}, {"endpoints": "[::1]:1", "prefix": "/" + "p" * 199}],
)
def test_boundary_settings_are_accepted(settings: dict[str, Any]) -> None:
    EtcdSettings(**settings)
