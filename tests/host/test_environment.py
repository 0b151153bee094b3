"""Tests the address, TLS files and namespace that a host or router takes from its environment."""

import socket
from pathlib import Path

import pytest
from attrs import evolve

from callboard.host import Host, HostSettings, MemoryStore, Router, settings
from callboard.host.settings import Endpoint, find_route
from callboard.system import System
from callboard.transport.identity import HostIdentity
from callboard.util.addresses import TLS_VARIABLES
from callboard.util.validation import SettingError
from harness.cluster.certificates import CertificateAuthority, replica_identity
from tests.support.cart import Cart
from tests.support.replicas import callboard, memory_settings, run_replica

LOCAL, REMOTE = "127.0.0.1", "192.0.2.7"


@pytest.mark.parametrize(
    ("listen", "advertise", "route", "has_tls", "listens", "advertises"),
    [
        (None, None, LOCAL, False, "127.0.0.1:0", "127.0.0.1:9"),
        (None, None, LOCAL, True, "127.0.0.1:0", "127.0.0.1:9"),
        (None, None, REMOTE, True, "192.0.2.7:0", "192.0.2.7:9"),
        (None, None, "2001:db8::7", True, "[2001:db8::7]:0", "[2001:db8::7]:9"),
        ("0.0.0.0:9", None, REMOTE, False, "0.0.0.0:9", "192.0.2.7:9"),
        ("0.0.0.0:8-10", None, REMOTE, False, "0.0.0.0:8-10", "192.0.2.7:9"),
        ("[::]:0", None, LOCAL, False, "[::]:0", "127.0.0.1:9"),
        ("192.0.2.8:9", None, REMOTE, False, "192.0.2.8:9", "192.0.2.8:9"),
        ("127.0.0.1:9", "proxy:80", REMOTE, False, "127.0.0.1:9", "proxy:80"),
    ],
)
def test_listen_and_advertised_addresses_are_derived(
    *, listen: str, advertise: str, route: str, has_tls: bool, listens: str, advertises: str
) -> None:
    for endpoint in (
        Endpoint(listen, advertise, None, "", {}),
        Endpoint(None, advertise, None, "", {"CALLBOARD_LISTEN": listen}),
    ):
        if endpoint.needs_route:
            endpoint.set_route(route, has_tls=has_tls)
        endpoint.set_port(9)
        assert (endpoint.listen, endpoint.address) == (listens, advertises)


@pytest.mark.parametrize(
    ("listen", "advertise", "problem"),
    [
        (None, None, r"TLS is not configured: set CALLBOARD_TLS_CA_FILE.*listen='192\.0\.2\.7:0'"),
        ("127.0.0.1:0", None, "^listen: other machines cannot dial 127.0.0.1:0"),
        ("0.0.0.0:9", "localhost:9", "^advertise: other machines cannot dial localhost:9"),
        (None, "proxy:80", "^advertise: proxy:80 needs `listen`"),
        ("0.0.0.0:8-10", "proxy:80", "^advertise: proxy:80 names one port, so `listen` cannot be the range"),
    ],
)
def test_unreachable_or_insecure_address_is_rejected_if_replicas_are_remote(
    listen: str | None, advertise: str | None, problem: str
) -> None:
    with pytest.raises(SettingError, match=problem):
        Endpoint(listen, advertise, None, "", {}).set_route(REMOTE, has_tls=False)


async def test_address_discovery_retries_dns_and_prefers_non_loopback_address(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([None, None, None, LOCAL, None, REMOTE])

    async def find_local_address(_host: str, _port: int) -> str:
        if answer := next(answers):
            return answer
        raise socket.gaierror("not known")

    monkeypatch.setattr(settings, "find_local_address", find_local_address)
    monkeypatch.setattr(settings, "ROUTE_RETRY_S", 0)
    assert await find_route(["localhost:1"] * 3) == REMOTE


@pytest.mark.parametrize("missing", TLS_VARIABLES)
def test_incomplete_tls_configuration_is_rejected(missing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in TLS_VARIABLES:
        monkeypatch.setenv(name, "" if name == missing else "file")
    for create in (Router, lambda: Host(actors=[Cart])):
        with pytest.raises(SettingError, match=f"set {missing} too"):
            create()


def test_namespace_argument_overrides_environment_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CALLBOARD_NAMESPACE", "shop")
    assert Host(actors=[Cart]).namespace == "shop"
    assert Host(actors=[Cart], namespace="own").namespace == "own"
    assert Host(actors=[Cart], system=System()).namespace == "default"
    monkeypatch.setenv("CALLBOARD_NAMESPACE", "a/b")
    with pytest.raises(SettingError, match=r"^CALLBOARD_NAMESPACE: "):
        Router()


@pytest.mark.slow
async def test_workers_share_one_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ca, store, quick = CertificateAuthority(), MemoryStore(), HostSettings(linger_ms=0)
    own = ca.write(tmp_path / "cart", HostIdentity("shop", "cart"))
    async with run_replica(evolve(memory_settings(), tls=ca.write(tmp_path / "r1", replica_identity("r1")))) as replica:
        monkeypatch.setenv("CALLBOARD_ADDRESS", f"localhost:{replica.grpc_port}")
        for name, file in zip(TLS_VARIABLES, (own.ca, own.certificate, own.key), strict=True):
            monkeypatch.setenv(name, str(file))
        first, second = (Host(actors=[Cart], store=store, settings=quick) for _ in range(2))
        async with first, second, Router() as router:
            await router.ready(60_000)
            assert replica.state.host_namespaces["shop"].members.keys() == {first.name, second.name}
            assert first.address in (await callboard(replica, "members")).output


@pytest.mark.parametrize("cluster", ["10.0.0.1:50005", "127.0.0.1:50005,callboard.internal:50005"])
def test_default_store_is_refused_with_remote_replicas(cluster: str) -> None:
    with pytest.raises(ValueError, match=r"is remote.*store=PostgresStore"):
        Host(actors=[Cart], cluster=cluster)
    Host(actors=[Cart], cluster=cluster, store=MemoryStore())
    Host(actors=[Cart], cluster="localhost:50005,[::1]:50005")
