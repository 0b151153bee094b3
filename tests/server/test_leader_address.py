"""Tests how replicas discover the leader's gRPC address."""

from pathlib import Path

import pytest
from attrs import evolve

from callboard.consensus.interface import Peer
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.core.state.records import LeaderService, ReplicatedState
from callboard.host import MemoryStore
from callboard.server.hosts.relay import RELAY
from callboard.server.leader_address import UnknownLeaderAddressError, resolve_leader_address
from callboard.server.settings import HostServiceSettings, ServerSettings
from callboard.transport import Code
from callboard.transport.identity import HostIdentity
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority
from harness.cluster.processes import open_channel
from tests.support.cart import Cart
from tests.support.replicas import make_host, read_status, run_replica_group

PEERS = (Peer("r1", "10.0.0.1", 8201), Peer("r2", "10.0.0.2", 8201))
OURS = ServerSettings(replica_id="r2", advertise_host="10.0.0.2", engine=PysyncobjSettings(peers=PEERS))
ANNOUNCED = ReplicatedState(leader_service=LeaderService("r1", "r1.example:7000"))


def test_leader_is_dialed_at_announced_address() -> None:
    assert resolve_leader_address("r1", ANNOUNCED, OURS, 50005) == "r1.example:7000"
    assert resolve_leader_address("r3", ANNOUNCED, OURS, 50005) is None, "an earlier leader's address was used"
    proxied = evolve(OURS, host_service=HostServiceSettings(replicas=(("r1", "proxy:1"),)))
    assert resolve_leader_address("r1", ANNOUNCED, proxied, 50005) == "proxy:1"


def test_no_replica_relays_to_itself() -> None:
    with pytest.raises(UnknownLeaderAddressError, match="is this replica's own: set --advertise-address"):
        resolve_leader_address("r1", ANNOUNCED, evolve(OURS, advertise_host="r1.example"), 7000)


@pytest.mark.slow
async def test_followers_find_the_leader_and_only_replicas_may_relay_to_it(tmp_path: Path) -> None:
    ca = CertificateAuthority()
    async with run_replica_group(tmp_path, ca) as replicas:
        leader = next(replica for replica in replicas if replica.leads())
        untrusted = CertificateReloader(ca.write(tmp_path / "h9", HostIdentity("carts", "h9")))
        async with open_channel(f"127.0.0.1:{leader.grpc_port}", untrusted) as channel:
            assert (await read_status(channel.stream(RELAY))).code == Code.PERMISSION_DENIED
        for number, follower in enumerate(replica for replica in replicas if not replica.leads()):
            name = f"h{number}"
            tls = ca.write(tmp_path / name, HostIdentity("carts", name))
            async with make_host(follower, name, Cart, store=MemoryStore(), namespace="carts", tls=tls):
                assert name in leader.state.host_namespaces["carts"].members
