"""Each workload of the harness is one that a user could have written."""

import pytest

from callboard.testing import check_workload
from harness.workloads.base import RecordedWorkload
from harness.workloads.catalog import WORKLOADS


@pytest.mark.slow
@pytest.mark.parametrize("workload", WORKLOADS, ids=lambda each: each.name)
async def test_workload_passes_under_check_workload(workload: type[RecordedWorkload]) -> None:
    assert await check_workload(workload, seed=1, duration_ms=15_000), "no fault was injected"
