"""Tests that logs and `callboard doctor` report rejected certificates, and that doctor causes no log lines."""

import asyncio
import logging
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from attrs import evolve
from structlog.testing import capture_logs

from callboard.host import MemoryStore
from callboard.server.rejected_callers import RejectedCallers
from callboard.server.settings import HostServiceSettings
from callboard.transport.identity import HostIdentity, OperatorIdentity
from callboard.util.log_throttle import REJECTIONS_KEPT
from harness.cluster.certificates import DAY, CertificateAuthority, replica_identity
from tests.support.cart import Cart
from tests.support.replicas import LONG_TIMEOUTS, callboard, disk_settings, make_host, run_replica, until

H1 = HostIdentity("default", "h1")


@pytest.mark.slow
async def test_expired_certificate_is_reported_and_persisted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ca = CertificateAuthority()
    own = ca.write(tmp_path / "r1", replica_identity("r1"))
    settings = evolve(
        disk_settings(tmp_path / "data"), tls=own, host_service=HostServiceSettings(handoff=LONG_TIMEOUTS)
    )
    ada = ca.write(tmp_path / "ada", OperatorIdentity("ada"))
    flags = f"--tls-ca-file={ada.ca}", f"--tls-cert-file={ada.certificate}", f"--tls-key-file={ada.key}"
    expired = ca.write(tmp_path / "h1", H1, valid=-DAY / 2)
    rejection = "its certificate is rejected: certificate has expired (it names 'host default/h1', valid until 20"
    async with run_replica(settings) as replica:
        host = make_host(replica, "h1", Cart, store=MemoryStore(), tls=expired)
        starting = asyncio.ensure_future(host.start())
        await until(
            lambda: sum(each.count for each in replica.rejected.list_recent()) >= 3, "the host is rejected three times"
        )
        assert f"rejected 127.0.0.1: {rejection}" in caplog.text
        assert f"the certificate of host default/h1, {expired.certificate}, expired on" in caplog.text
        output = " ".join((await callboard(replica, "doctor", *flags)).output.split())
        assert "A caller is repeatedly rejected: r1 rejected 127.0.0.1" in output
        assert rejection in output

        ca.write(tmp_path / "h1", H1)
        await starting
        rejected = [each.count for each in replica.rejected.list_recent()]
        caplog.clear()
        output = " ".join((await callboard(replica, "doctor", *flags)).output.split())
        assert "1 of 1 hosts responded" in output
        assert "repeatedly rejected" not in output
        with capture_logs() as lines:
            await callboard(replica, "cordon", "h1", *flags)
        assert [each["operator"] for each in lines if each["event"] == "operator's change"] == ["ada"]
        await host.kill()
        assert not [each for each in caplog.records if each.levelno >= logging.WARNING and "port" in each.message]
    async with run_replica(settings) as replica:
        assert [each.count for each in replica.rejected.list_recent()] == rejected


async def test_rejection_list_is_bounded_and_survives_corruption(tmp_path: Path) -> None:
    (tmp_path / "refused-callers").write_bytes(b"\xff" * 9)
    async with run_replica(disk_settings(tmp_path)) as replica:
        for number in range(REJECTIONS_KEPT + 1):
            replica.rejected.record(str(number), "x" * 10_000)
    kept = RejectedCallers(replica.system.clock, replica.metrics.rejected_callers, tmp_path).list_recent()
    assert (len(kept), kept[0].caller, len(kept[0].reason)) == (REJECTIONS_KEPT, "1", 500)


@pytest.mark.slow
def test_host_uses_fallback_log_format_until_configured() -> None:
    program = (
        "from callboard.host.common.logs import log, logging; log.warning('a'); logging.basicConfig(); log.warning('b')"
    )
    first, second = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stderr.splitlines()
    assert (first[:2], first[23:], second) == ("20", "Z WARNING a", "WARNING:callboard.host.common.logs:b")


def test_a_replica_counts_each_rejection_of_a_caller_once() -> None:
    rejected = RejectedCallers(Mock(wall_ms=lambda: 0), Mock(), None)
    for _ in range(3):
        rejected.record("a", "expired")
    assert [each.count for each in rejected.list_recent()] == [3]
