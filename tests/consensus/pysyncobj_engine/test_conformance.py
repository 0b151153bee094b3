"""Runs the conformance suite against the embedded engine with one, three and five replicas."""

from collections.abc import AsyncIterator

import pytest

from tests.support.consensus.conformance import Cluster, EngineConformance
from tests.support.consensus.engine_cluster import EngineCluster

pytestmark = pytest.mark.virtual_time


@pytest.fixture(params=[1, 3, 5], ids=["one", "three", "five"])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    async with EngineCluster([f"r{number}" for number in range(1, request.param + 1)]) as cluster:
        yield cluster


class TestPysyncobj(EngineConformance):
    """Runs the conformance suite on virtual time."""
