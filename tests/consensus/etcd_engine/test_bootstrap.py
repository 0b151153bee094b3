"""Tests the etcd engine's startup validation, TLS, authentication and endpoint selection."""

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest

from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.engine import EtcdEngine
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable, WrongEtcd
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import EngineLimits, EngineStartError
from callboard.transport.tls import ClientTlsFiles
from harness.cluster.certificates import CertificateAuthority
from harness.cluster.etcd import EtcdCluster
from harness.cluster.processes import PortLease, wait_until
from tests.support.consensus.conformance import TIMEOUT_MS, wait_for_agreement
from tests.support.consensus.etcd_replicas import EtcdReplicas
from tests.support.consensus.state_machine import ListMachine

pytestmark = [pytest.mark.slow, pytest.mark.process]


def make_engine(etcd: EtcdCluster, directory: Path, replica_id: str = "a", **more: Any) -> EtcdEngine:
    """Return an engine that connects to `etcd` directly, without fault-injection proxies."""
    settings = EtcdSettings(data_dir=directory, endpoints=",".join(etcd.endpoints), lease_ms=1000, **more)
    return EtcdEngine(ListMachine(), replica_id=replica_id, settings=settings)


async def get_start_error(engine: EtcdEngine) -> str:
    """Check that the engine fails to start with a one-line error, and return that error."""
    with pytest.raises(EngineStartError) as rejected:
        await engine.start()
    await engine.stop()
    assert "\n" not in str(rejected.value)
    return str(rejected.value)


async def test_mismatched_data_directory_is_rejected(etcd1: EtcdCluster, etcd3: EtcdCluster, tmp_path: Path) -> None:
    for etcd, name in ((etcd1, "one"), (etcd3, "three")):
        engine = make_engine(etcd, tmp_path / name, prefix="/joining/a")
        await engine.start()
        await engine.stop()
    assert "the directory has cluster id" in await get_start_error(
        make_engine(etcd3, tmp_path / "one", prefix="/joining/a")
    )
    assert "belongs to replica a, not b" in await get_start_error(
        make_engine(etcd1, tmp_path / "one", "b", prefix="/joining/a")
    )
    assert "belongs to etcd prefix /joining/a" in await get_start_error(
        make_engine(etcd1, tmp_path / "one", prefix="/other")
    )


async def test_existing_replica_does_not_start_if_its_etcd_data_is_gone(etcd1: EtcdCluster, tmp_path: Path) -> None:
    engine = make_engine(etcd1, tmp_path, prefix="/joining/lost")
    await engine.start()
    await engine.stop()
    await asyncio.to_thread(etcd1.delete, b"/joining/lost/")
    assert "etcd has no cluster under prefix /joining/lost" in await get_start_error(
        make_engine(etcd1, tmp_path, prefix="/joining/lost")
    )


async def test_a_prefix_with_foreign_keys_is_rejected(etcd1: EtcdCluster, tmp_path: Path) -> None:
    await asyncio.to_thread(etcd1.put, b"/joining/strange/thing", b"x")
    assert "holds /joining/strange/thing" in await get_start_error(
        make_engine(etcd1, tmp_path, prefix="/joining/strange")
    )


async def test_damaged_locked_and_foreign_directories_are_rejected(etcd1: EtcdCluster, tmp_path: Path) -> None:
    engine = make_engine(etcd1, tmp_path / "used", prefix="/joining/used")
    await engine.start()
    assert "is used by another process" in await get_start_error(
        make_engine(etcd1, tmp_path / "used", prefix="/joining/used")
    )
    await engine.stop()
    identity = tmp_path / "used" / "identity.json"
    text = identity.read_text()
    identity.write_text(text.replace('"etcd"', '"other"'))
    assert "belongs to engine 'other'" in await get_start_error(
        make_engine(etcd1, tmp_path / "used", prefix="/joining/used")
    )
    identity.write_text(text[:20])
    assert "identity.json: damaged" in await get_start_error(
        make_engine(etcd1, tmp_path / "used", prefix="/joining/used")
    )
    (tmp_path / "strange").mkdir()
    (tmp_path / "strange" / "journal").write_text("another engine's")
    assert "holds journal but no file identity.json" in await get_start_error(make_engine(etcd1, tmp_path / "strange"))
    (tmp_path / "strange" / "identity").write_text("")
    assert "with --engine pysyncobj" in await get_start_error(make_engine(etcd1, tmp_path / "strange"))
    (tmp_path / "file").write_text("")
    assert f"directory {tmp_path / 'file'} cannot be created" in await get_start_error(
        make_engine(etcd1, tmp_path / "file")
    )


async def test_unreachable_etcd_is_reported(tmp_path: Path) -> None:
    lease = PortLease(1)
    endpoint = f"127.0.0.1:{lease.ports[0]}"
    settings = EtcdSettings(data_dir=tmp_path, endpoints=endpoint, start_timeout_ms=300)
    message = await get_start_error(EtcdEngine(ListMachine(), replica_id="a", settings=settings))
    assert endpoint in message
    assert "within 300 ms" in message
    lease.release()


async def test_client_skips_unreachable_endpoint(etcd1: EtcdCluster) -> None:
    lease = PortLease(1)
    client = EtcdClient((f"127.0.0.1:{lease.ports[0]}", *etcd1.endpoints))
    await client.open()
    await client.range(b"x", timeout_ms=TIMEOUT_MS)
    assert client.endpoint == etcd1.endpoints[0]
    await client.close()
    lease.release()


async def test_endpoints_of_two_etcd_clusters_are_detected(etcd1: EtcdCluster, etcd3: EtcdCluster) -> None:
    client = EtcdClient((etcd1.endpoints[0], etcd3.endpoints[0]))
    await client.open()
    await client.range(b"x", timeout_ms=TIMEOUT_MS)
    client._rotate_endpoint(client._get_endpoint())
    with pytest.raises(WrongEtcd, match="must belong to one etcd cluster"):
        await client.range(b"x", timeout_ms=TIMEOUT_MS)
    await client.close()


async def test_password_login_survives_etcd_restart_and_reports_failures(tmp_path: Path) -> None:
    known, unknown = tmp_path / "known", tmp_path / "unknown"
    known.write_text("s3cret\n")
    unknown.write_text("wrong")
    with EtcdCluster(tmp_path / "etcd", 1) as etcd:
        cluster = EtcdReplicas(["a", "b"], etcd, tmp_path, user="keeper", password_file=known)
        etcd.add_user("keeper", "s3cret", prefix=cluster.prefix + "/", root_password="r00t")
        async with cluster:
            await cluster.append(b"one")
            etcd.members[0].kill()
            etcd.members[0].start()  # the restart invalidates all authentication tokens
            await asyncio.to_thread(etcd.wait_healthy)
            await cluster.append(b"two")
            assert await cluster.engine(await cluster.leader()).write_snapshot()
            assert await wait_for_agreement(cluster) == [b"one", b"two"]
            wrong = make_engine(etcd, tmp_path / "w", "w", prefix=cluster.prefix, user="keeper", password_file=unknown)
            assert "authentication failed" in await get_start_error(wrong)
            assert "user name is empty" in await get_start_error(
                make_engine(etcd, tmp_path / "n", "n", prefix=cluster.prefix)
            )
            elsewhere = make_engine(etcd, tmp_path / "e", "e", prefix="/elsewhere", user="keeper", password_file=known)
            assert "permission denied" in await get_start_error(elsewhere)


async def test_leader_steps_down_if_etcd_renews_its_lease_but_rejects_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This happens when the leader's etcd user is deleted, because etcd checks no permissions for lease renewals.
    with EtcdCluster(tmp_path / "etcd", 1) as etcd:
        async with EtcdReplicas(["a", "b"], etcd, tmp_path) as cluster:
            former = await cluster.leader()
            rejected = AsyncMock(side_effect=EtcdRejected("permission denied"))
            monkeypatch.setattr(cluster.engine(former)._client, "txn", rejected)
            other = cluster.engine("a" if former == "b" else "b")
            await wait_until(lambda: other.leadership().is_local, what="the other replica leads")


async def test_leader_steps_down_if_renewal_replies_are_lost(
    etcd1: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with EtcdReplicas(["a", "b"], etcd1, tmp_path) as cluster:
        former = await cluster.leader()
        keep_alive = cluster.engine(former)._client.keep_alive

        async def lose_reply(lease_id: int, *, timeout_ms: int) -> int:
            await keep_alive(lease_id, timeout_ms=timeout_ms)
            raise EtcdUnreachable("the reply was lost")

        monkeypatch.setattr(cluster.engine(former)._client, "keep_alive", lose_reply)
        await cluster.leader(["a" if former == "b" else "b"])


async def test_the_password_is_used_once_etcd_enables_authentication() -> None:
    requires_auth = False

    def make_error(code: grpc.StatusCode, text: str) -> Exception:
        return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), f"etcdserver: {text}")

    def unary(path: str, reply: Any) -> Any:
        async def call(_request: object, *, metadata: object = (), **_: object) -> Any:
            if path.endswith("Authenticate"):
                if not requires_auth:
                    raise make_error(grpc.StatusCode.FAILED_PRECONDITION, "authentication is not enabled")
                return reply(token="given")
            if metadata != ((("token", "given"),) if requires_auth else ()):
                raise make_error(grpc.StatusCode.INVALID_ARGUMENT, "user name is empty")
            return reply()

        return call

    client = EtcdClient(["a:1"], user="keeper", password="s3cret")
    endpoint: Any = SimpleNamespace(address="a:1", unary=unary, keep_open=nullcontext, login=None)
    client._endpoints = [endpoint]
    await client.range(b"x", timeout_ms=TIMEOUT_MS)
    requires_auth = True
    await client.range(b"x", timeout_ms=TIMEOUT_MS)


def write_certificates(directory: Path) -> ClientTlsFiles:
    """Write TLS files issued by a new certificate authority."""
    files = CertificateAuthority().write(directory, "127.0.0.1", "localhost")
    return ClientTlsFiles(files.ca, files.certificate, files.key)


def make_tls_settings(files: ClientTlsFiles) -> dict[str, Any]:
    return {"ca_file": files.ca, "cert_file": files.certificate, "key_file": files.key}


async def test_mutual_tls_rejects_untrusted_peers_and_survives_rotation(tmp_path: Path) -> None:
    ours, theirs = write_certificates(tmp_path / "ours"), write_certificates(tmp_path / "theirs")
    with EtcdCluster(tmp_path / "etcd", 1, tls=ours) as etcd:
        async with EtcdReplicas(["a"], etcd, tmp_path, **make_tls_settings(ours)) as cluster:
            await cluster.append(b"one")
            assert await wait_for_agreement(cluster) == [b"one"]
            for name, files in {
                "no certificate": ClientTlsFiles(ca=ours.ca),
                "another authority's server": theirs,
                "another authority's client": ClientTlsFiles(
                    ca=ours.ca, certificate=theirs.certificate, key=theirs.key
                ),
            }.items():
                engine = make_engine(etcd, tmp_path / name, "x", **make_tls_settings(files), start_timeout_ms=700)
                assert etcd.endpoints[0] in await get_start_error(engine), name
            assert etcd.endpoints[0] in await get_start_error(
                make_engine(etcd, tmp_path / "plain", "p", start_timeout_ms=700)
            )
            missing = ClientTlsFiles(ca=tmp_path / "missing.pem")
            assert "missing.pem" in await get_start_error(
                make_engine(etcd, tmp_path / "m", "m", **make_tls_settings(missing))
            )
            etcd.members[0].kill()
            write_certificates(tmp_path / "ours")  # the running engine must pick up the new CA's files
            etcd.members[0].start()
            etcd.wait_healthy()
            await cluster.append(b"two")
            assert list(dict.fromkeys(await wait_for_agreement(cluster))) == [b"one", b"two"]


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({}, "endpoints"),
        ({"endpoints": "127.0.0.1"}, "'127.0.0.1' is not host:port"),
        ({"endpoints": "http://127.0.0.1:2379"}, "without http://"),
        ({"endpoints": "etcd.example:2379"}, "etcd host etcd.example is not a loopback address"),
        ({"endpoints": "127.0.0.1:2379", "prefix": "callboard"}, "--etcd-prefix"),
        ({"endpoints": "127.0.0.1:2379", "prefix": "/callboard/"}, "--etcd-prefix"),
        ({"endpoints": "127.0.0.1:2379", "prefix": "/" + "p" * 200}, "at most 200 characters"),
        ({"endpoints": "127.0.0.1:2379", "user": "u"}, "--etcd-user and --etcd-password-file"),
        ({"endpoints": "127.0.0.1:2379", "lease_ms": 1500}, "--etcd-lease 1.5s: must be whole seconds"),
    ],
)
def test_bad_settings_are_reported(settings: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        EtcdSettings(**settings)


def test_bad_names_and_limits_are_reported(tmp_path: Path) -> None:
    settings = EtcdSettings(data_dir=tmp_path, endpoints="127.0.0.1:2379")
    with pytest.raises(EngineStartError, match="replica id 'a/b'"):
        EtcdEngine(ListMachine(), replica_id="a/b", settings=settings)
    with pytest.raises(EngineStartError, match="command_bytes"):
        EtcdEngine(ListMachine(), replica_id="a", settings=settings, limits=EngineLimits(command_bytes=2**21))
