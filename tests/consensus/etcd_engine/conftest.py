"""Fixtures for real etcd clusters, shared within a module. Tests must undo the faults that they inject.

The fixtures are not session-scoped, because idle members also use CPU.
"""

from collections.abc import Iterator

import pytest

from harness.cluster.etcd import EtcdCluster


@pytest.fixture(scope="module")
def etcd1(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Run an etcd cluster with one member."""
    with EtcdCluster(tmp_path_factory.mktemp("etcd1"), 1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def etcd3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Run an etcd cluster with three members."""
    with EtcdCluster(tmp_path_factory.mktemp("etcd3"), 3) as cluster:
        yield cluster
