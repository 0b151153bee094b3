"""Each workload of the harness is one that a user could have written, and so is the example of the README."""

import re
import runpy
from pathlib import Path

import pytest

from callboard.testing import check_workload
from harness.cluster.processes import REPOSITORY
from harness.seeded_bugs import BUGS, inject_bug
from harness.workloads.base import RecordedWorkload
from harness.workloads.catalog import WORKLOADS
from harness.workloads.delayed_messages import DelayedMessages
from harness.workloads.sessions import Sessions
from tests.support.claims import catching

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("workload", WORKLOADS, ids=lambda each: each.name)
async def test_workload_passes_under_check_workload(workload: type[RecordedWorkload]) -> None:
    assert await check_workload(workload, seed=1, duration_ms=15_000), "no fault was injected"


@pytest.mark.parametrize(
    ("bug", "finding", "workload"),
    [
        catching("activations_outlive_deletions", "DeletionIsFinal", Sessions),
        catching("delays_are_ignored", "DelayedAreNeverEarly", DelayedMessages),
    ],
)
async def test_seeded_bug_is_found(bug: str, finding: str, workload: type[RecordedWorkload]) -> None:
    with inject_bug(BUGS[bug]), pytest.raises(AssertionError, match=finding):
        await check_workload(workload, seed=1, duration_ms=15_000)


async def test_example_of_the_readme_finds_a_bug(tmp_path: Path) -> None:
    (source,) = re.findall(r"(?s)```python\n(.*?)```", (REPOSITORY / "harness" / "README.md").read_text())
    (tmp_path / "counters.py").write_text(source)
    counters = runpy.run_path(str(tmp_path / "counters.py"))["Counters"]
    await check_workload(counters, duration_ms=10_000)
    with inject_bug(BUGS["activations_begin_with_an_empty_state"]), pytest.raises(AssertionError, match="is lost"):
        await check_workload(counters, duration_ms=10_000)
