"""Tests health probes, including a TLS process whose socket in $TMPDIR was deleted."""

import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest
from attrs import evolve

from callboard.cli.admin import AdminClient
from callboard.cli.doctor.command import _fetch_health
from callboard.cli.doctor.host_rules import check_hosts
from callboard.cli.doctor.reports import DiagnosticReport, HostReport
from callboard.host import HostSettings, MemoryStore, Policy
from callboard.protos.generated import admin_pb2
from callboard.transport.identity import HostIdentity, OperatorIdentity
from harness.cluster.certificates import CertificateAuthority, replica_identity
from tests.support.cart import Cart
from tests.support.replicas import callboard, make_host, memory_settings, run_replica, until


def list_sockets(directory: str) -> list[Path]:
    return list(Path(directory).glob("callboard-*/grpc"))


@pytest.mark.slow
async def test_health_probes_fail_if_the_internal_unix_socket_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("os.O_PATH")  # as on macOS; on Linux, the server keeps working
    ca = CertificateAuthority()
    settings = evolve(memory_settings(), tls=ca.write(tmp_path / "r1", replica_identity("r1")))
    own = ca.write(tmp_path / "h1", HostIdentity("default", "h1"))
    tls = ca.context(tmp_path / "ada", OperatorIdentity("ada"))
    tls.check_hostname = False
    operator = ca.write(tmp_path / "bob", OperatorIdentity("bob"))

    async def probe(port: int, path: str) -> tuple[int, str]:
        async with aiohttp.request("GET", f"https://127.0.0.1:{port}{path}", ssl=tls) as reply:
            return reply.status, await reply.text()

    with tempfile.TemporaryDirectory() as short:  # `tmp_path` is too long for the name of a socket
        monkeypatch.setattr(tempfile, "tempdir", short)
        options = {"store": MemoryStore(), "tls": own, "settings": HostSettings(metrics="127.0.0.1:0", linger_ms=0)}
        async with run_replica(settings) as replica, make_host(replica, "h1", Cart, **options) as host:
            assert host._metrics_port is not None
            assert host._metrics_port._listener is not None
            ports = replica.healthz_port, host._metrics_port._listener.port
            assert [await probe(port, "/healthz") for port in ports] == [(200, "ok\n")] * 2
            for path in list_sockets(short):
                path.unlink()
            path.parent.rmdir()  # another user takes over one of the paths
            path.mkdir(parents=True)
            for port in ports:
                for status, text in (await probe(port, "/healthz"), await probe(port, "/readyz")):
                    assert (status, short in text) == (503, True)
            assert replica.metrics.registry.get_sample_value("callboard_failing_work") == 1
            assert replica.health.list_file_problems() == [replica.failure()]
            (healthy,) = (each for each in host.metrics.collect() if each.name == "callboard_host_healthy")
            assert healthy.samples[0].value == 0
            asked = HostReport("default", "h1", host.address, is_member=True)
            admin = AdminClient((), 5000, operator.ca, operator.certificate, operator.key)
            report = await _fetch_health(asked, admin)
            (finding,) = check_hosts(DiagnosticReport([], hosts=[report], handoff=admin_pb2.HandoffReply()))
            assert "/healthz" in finding.remedy


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "alone"), [(Policy.EVENTUAL, 200), (Policy.EXCLUSIVE, 503)])
async def test_a_host_is_ready_as_long_as_it_may_serve(policy: Policy, alone: int) -> None:
    """When all replicas are down, an `eventual` host must stay ready, and an `exclusive` host must become unready."""

    async def probe_readiness() -> int:
        assert host._metrics_port is not None
        assert host._metrics_port._listener is not None
        async with aiohttp.request("GET", f"http://127.0.0.1:{host._metrics_port._listener.port}/readyz") as reply:
            return reply.status

    settings = HostSettings(metrics="127.0.0.1:0", linger_ms=0, leave_timeout_ms=100)
    async with AsyncExitStack() as hosts:
        async with run_replica(memory_settings()) as replica:
            await callboard(replica, "namespace", "create", "default", f"--policy={policy.value}")
            host = make_host(replica, "h1", Cart, store=MemoryStore(), policy=policy, settings=settings)
            await hosts.enter_async_context(host)
            await until(lambda: host._membership.get_contact()[1] != 0, "the host has its lease, or needs none")
            assert await probe_readiness() == 200
        await until(lambda: not any(host._membership.get_contact()), "the host has neither a replica nor a lease")
        assert await probe_readiness() == alone
