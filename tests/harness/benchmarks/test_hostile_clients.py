"""Tests that a replica serves new clients during an attack. Speed is not asserted."""

from __future__ import annotations

import pytest

from harness.benchmarks import hostile_clients

pytestmark = pytest.mark.process


@pytest.mark.slow
async def test_new_clients_are_served_during_an_attack(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(hostile_clients, "ATTACKS", {"large messages": hostile_clients.send_large_messages})
    monkeypatch.setattr(hostile_clients, "ATTACK_S", 0.1)
    assert await hostile_clients.main() == 0
    rows = [line.split()[:2] for line in capsys.readouterr().out.splitlines()]
    assert ["large", "messages"] in rows
