"""Tests that logs and `callboard doctor` report rejected certificates, and that doctor causes no log lines."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
from pathlib import Path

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
from tests.support.replicas import LONG_TIMEOUTS, callboard, host_of, on_disk, serving, until

H1 = HostIdentity("default", "h1")


@pytest.mark.slow
async def test_an_expired_certificate_is_reported_everywhere_and_remembered(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ca = CertificateAuthority()
    own = ca.write(tmp_path / "r1", replica_identity("r1"))
    settings = evolve(on_disk(tmp_path / "data"), tls=own, host_service=HostServiceSettings(handoff=LONG_TIMEOUTS))
    ada = ca.write(tmp_path / "ada", OperatorIdentity("ada"))
    flags = f"--tls-ca-file={ada.ca}", f"--tls-cert-file={ada.certificate}", f"--tls-key-file={ada.key}"
    expired = ca.write(tmp_path / "h1", H1, valid=-DAY / 2)
    rejection = "its certificate is rejected: certificate has expired (it names 'host default/h1', valid until 20"
    async with serving(settings) as replica:
        host = host_of(replica, "h1", Cart, store=MemoryStore(), tls=expired)
        starting = asyncio.ensure_future(host.start())
        await until(lambda: sum(each.count for each in replica.rejected.list_recent()) >= 3, "three refusals")
        assert f"rejected 127.0.0.1: {rejection}" in caplog.text
        assert f"the certificate of host default/h1, {expired.certificate}, expired on" in caplog.text
        said = " ".join((await callboard(replica, "doctor", *flags)).output.split())
        assert "A caller is repeatedly rejected: r1 rejected 127.0.0.1" in said
        assert rejection in said

        ca.write(tmp_path / "h1", H1)
        await starting
        rejected = [each.count for each in replica.rejected.list_recent()]
        caplog.clear()
        said = " ".join((await callboard(replica, "doctor", *flags)).output.split())
        assert "1 of 1 hosts responded" in said
        assert "repeatedly rejected" not in said
        with capture_logs() as lines:
            await callboard(replica, "cordon", "h1", *flags)
        assert [each["operator"] for each in lines if each["event"] == "operator's change"] == ["ada"]
        await host.kill()
        assert not [each for each in caplog.records if each.levelno >= logging.WARNING and "port" in each.message]
    async with serving(settings) as replica:
        assert [each.count for each in replica.rejected.list_recent()] == rejected


async def test_a_replica_remembers_the_newest_rejections_and_survives_a_damaged_list(tmp_path: Path) -> None:
    (tmp_path / "refused-callers").write_bytes(b"\xff" * 9)
    async with serving(on_disk(tmp_path)) as replica:
        for number in range(REJECTIONS_KEPT + 1):
            replica.rejected.record(str(number), "x" * 10_000)
    kept = RejectedCallers(replica.system.clock, replica.metrics.rejected_callers, tmp_path).list_recent()
    assert (len(kept), kept[0].caller, len(kept[0].reason)) == (REJECTIONS_KEPT, "1", 500)


@pytest.mark.slow
def test_a_host_logs_time_and_level_until_the_application_sets_up_logging() -> None:
    program = (
        "from callboard.host.common.logs import log, logging; log.warning('a'); logging.basicConfig(); log.warning('b')"
    )
    first, second = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stderr.splitlines()
    assert (first[:2], first[23:], second) == ("20", "Z WARNING a", "WARNING:callboard.host.common.logs:b")
