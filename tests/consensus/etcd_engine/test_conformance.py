"""Runs the engine conformance suite against a three-member etcd cluster."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from harness.cluster.etcd import EtcdCluster
from tests.support.consensus.conformance import Cluster, EngineConformance
from tests.support.consensus.etcd_replicas import EtcdReplicas

pytestmark = [pytest.mark.slow, pytest.mark.process]


class TestThreeMembers(EngineConformance):
    """Runs the conformance suite with three replicas on three etcd members."""

    @pytest.fixture
    async def cluster(self, etcd3: EtcdCluster, tmp_path: Path) -> AsyncIterator[Cluster]:
        async with EtcdReplicas(["a", "b", "c"], etcd3, tmp_path) as cluster:
            yield cluster


class TestBehindProxy(EngineConformance):
    """Runs the conformance suite with three replicas behind etcd's gRPC proxy."""

    @pytest.fixture
    async def cluster(self, etcd3: EtcdCluster, tmp_path: Path) -> AsyncIterator[Cluster]:
        with etcd3.run_proxy() as proxy:
            async with EtcdReplicas(["a", "b", "c"], etcd3, tmp_path, via=proxy) as cluster:
                yield cluster
