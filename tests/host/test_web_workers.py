"""Tests the readiness, metrics and replacement of several hosts that share a configuration."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from prometheus_client import generate_latest

from callboard.cli.dependent import wrap_command
from callboard.host import Host, HostSettings, MemoryStore
from callboard.server.replica import Replica
from callboard.testing import ActorTestCluster
from callboard.transport import grpc_server, listener
from harness.cluster.alerts import HOSTS, scrape
from harness.cluster.processes import REPOSITORY, PortLease
from harness.tools.docs import extract_blocks
from tests.support.cart import Cart
from tests.support.doctor import wait_for_findings
from tests.support.metrics import find_lasting_alerts
from tests.support.replicas import callboard, disk_settings, make_host, run_replica, until


@pytest.fixture
def ip() -> Iterator[str]:
    """A loopback address that no other test uses, so that consecutive ports are free."""
    lease = PortLease(1)
    yield "127.1.{}.{}".format(*divmod(lease.ports[0], 256))
    lease.release()


async def fetch(url: str, method: str = "GET") -> tuple[int, str]:
    try:
        async with aiohttp.request(method, f"http://{url}") as reply:
            return reply.status, await reply.text()
    except aiohttp.ClientConnectionError:
        return 0, ""


async def wait_for_status(url: str, status: int) -> None:
    async def matches() -> bool:
        return (await fetch(url))[0] == status

    await until(matches, f"{url} returns {status}")


@pytest.mark.slow
@pytest.mark.process
async def test_guide_application_survives_killed_worker(tmp_path: Path, ip: str) -> None:
    (tmp_path / "service.py").write_text(extract_blocks(REPOSITORY / "spec/guide/web.md")[0])
    uvicorn = f"-m uvicorn service:app --host={ip} --port=7389 --workers=2 --timeout-worker-healthcheck=60".split()
    web, targets = f"{ip}:7389", [f"{ip}:7390", f"{ip}:7391"]

    async def list_members() -> Any:
        return json.loads((await callboard(replica, "members", "-o", "json")).stdout)["members"]

    def is_settled() -> bool:
        namespace = replica.state.host_namespaces["default"]
        return len(namespace.members) == 2 and not any(each.pending for each in namespace.grants.values())

    async def scrape_workers() -> dict[str, str]:
        for target in targets:
            await wait_for_status(f"{target}/readyz", 200)
        return {target: (await fetch(f"{target}/metrics"))[1] for target in targets}

    with ExitStack() as stack:
        async with run_replica(disk_settings(tmp_path / "data")) as replica:
            address = f"127.0.0.1:{replica.grpc_port}"
            environment = os.environ | {"CALLBOARD_ADDRESS": address, "METRICS_ADDRESS": f"{ip}:7390-7391"}
            command = wrap_command(sys.executable, *uvicorn, number=signal.SIGTERM)
            server = subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True)  # noqa: ASYNC220
            stack.enter_context(server)
            stack.callback(os.killpg, server.pid, signal.SIGKILL)
            await wait_for_status(f"{web}/ready", 200)
            await scrape_workers()
            await until(is_settled, "the workers have shared the slots")
            assert {await fetch(f"{web}/pages/{page}", "POST") for page in range(30)} == {(200, "1")}
            texts = "".join((await scrape_workers()).values())
            visits = list(map(float, re.findall(r'turn_seconds_count\{.*"visit"\} (.*)', texts)))
            assert (len(visits), sum(visits)) == (2, 30)

            victim, _ = await list_members()
            os.kill(victim["host"]["process_id"], signal.SIGKILL)
            await until(lambda: victim["name"] not in replica.state.host_namespaces["default"].members, "it is removed")
            # If the kill interrupts a health check, uvicorn starts a replacement only when that check times out.
            await until(is_settled, "a new worker has taken its share")
            await wait_for_findings([address], 0)
            assert f"{victim['name']} was replaced" in (await callboard(replica, "members")).stdout
            assert {await fetch(f"{web}/pages/{page}", "POST") for page in range(30)} == {(200, "2")}
            samples = scrape(await scrape_workers(), HOSTS) | scrape(
                {"r1": generate_latest(replica.metrics.registry).decode()}
            )
            firing = await asyncio.to_thread(find_lasting_alerts, samples)
            assert not [each for each in firing if not re.search("Disk|Replica", each)]  # those judge this machine


@pytest.mark.slow
async def test_readiness_follows_lease_and_shutdown() -> None:
    assert not Host(actors=[Cart], store=MemoryStore()).is_ready
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        host = cluster.hosts["host-1"]

        def is_ready() -> bool:
            return cluster.processes["host-1"].call(lambda: host.is_ready)

        assert is_ready()
        await cluster.isolate("host-1")
        await cluster.until(lambda: not is_ready(), "the lease expires")
        await cluster.rejoin("host-1")
        await cluster.until(is_ready, "the host has a lease again")
    async with run_replica() as replica, make_host(replica, "h", Cart, store=MemoryStore()) as host:
        await until(lambda: host.is_ready, "the host has a lease")
        await host.kill()
        assert not host.is_ready


@pytest.mark.slow
async def test_new_worker_waits_for_metrics_port(ip: str) -> None:
    options = {"store": MemoryStore(), "settings": HostSettings(metrics=f"{ip}:7390-7390", linger_ms=0)}
    async with run_replica() as replica, make_host(replica, "old", Cart, **options) as old:
        async with make_host(replica, "short-lived", Cart, **options):
            pass
        async with make_host(replica, "new", Cart, **options):
            await old.leave()
            await wait_for_status(f"{ip}:7390/readyz", 200)


async def test_port_taken_between_bind_and_listen(ip: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def bind_with_rival(flag: str, host: str, port: int) -> list[socket.socket]:
        bound = bind(flag, host, port)
        if port == 7390:
            rivals.enter_context(socket.create_server((host, port)))
        return bound

    bind, settings = listener.bind, HostSettings(metrics=f"{ip}:7390-7391", linger_ms=0)
    monkeypatch.setattr(listener, "bind", bind_with_rival)
    with ExitStack() as rivals:
        async with run_replica() as replica, make_host(replica, "h", Cart, store=MemoryStore(), settings=settings):
            assert await fetch(f"{ip}:7391/healthz") == (200, "ok\n")


async def test_busy_single_port_suggests_range(ip: str) -> None:
    host = Host(actors=[Cart], store=MemoryStore(), settings=HostSettings(metrics=f"{ip}:7390"))
    with socket.create_server((ip, 7390)), pytest.raises(OSError, match=f"in use. .*{ip}:7390-7391"):
        await host.start()


@pytest.mark.parametrize("address", ["a:2-1", "a:0-1", "a:1-65536", "a:1-", "1-2"])
def test_invalid_range_is_rejected(address: str) -> None:
    with pytest.raises(ValueError, match=r"^metrics: "):
        HostSettings(metrics=address)
    with pytest.raises(ValueError, match=r"^listen: "):
        Host(actors=[Cart], store=MemoryStore(), listen=address)


def make_worker(replica: Replica, listen: str, store: MemoryStore) -> Host:
    cluster = f"127.0.0.1:{replica.grpc_port}"
    return Host(actors=[Cart], cluster=cluster, listen=listen, store=store, settings=HostSettings(linger_ms=0))


@pytest.mark.slow
async def test_workers_share_a_range_of_ports(ip: str, caplog: pytest.LogCaptureFixture) -> None:
    store = MemoryStore()
    async with run_replica() as replica:
        first, second, third, stopped = (make_worker(replica, f"{ip}:7301-7302", store) for _ in range(4))
        async with first, second:
            assert (first.address, second.address) == (f"{ip}:7301", f"{ip}:7302")
            assert second.name.endswith("-7302")
            starting = asyncio.ensure_future(third.start())
            interrupted = asyncio.ensure_future(stopped.start())
            await until(lambda: caplog.text.count("until a port of the range is free") == 2, "two workers wait")
            await stopped.leave()
            await first.leave()
            await starting
            assert third.address == f"{ip}:7301"
            await third.leave()
            with pytest.raises(OSError, match=f"listen: the host was stopped before a port of {ip}:7301-7302 was free"):
                await interrupted


async def test_worker_skips_a_port_that_is_taken_after_its_check(ip: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def check_with_rival(flag: str, host: str, port: int) -> None:
        listener.check_can_bind(flag, host, port)
        if port == 7301:
            rivals.enter_context(socket.create_server((host, port)))

    monkeypatch.setattr(grpc_server, "check_can_bind", check_with_rival)
    with ExitStack() as rivals:
        async with run_replica() as replica, make_worker(replica, f"{ip}:7301-7302", MemoryStore()) as host:
            assert host.address == f"{ip}:7302"
