"""The nemesis and the scenario in harness/faults/README.md work as printed."""

import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from harness.cluster.processes import REPOSITORY
from harness.faults import scenarios
from harness.faults.generator import draw
from harness.faults.nemesis.registry import INJECTORS, NEMESES
from harness.faults.runner import run
from harness.faults.schedules import Schedule
from harness.faults.validation import check
from harness.faults.verdicts import MEANING


@pytest.fixture
def example() -> Iterator[Schedule]:
    nemesis, scenario = re.findall(
        r"```python\n(.*?)```", (REPOSITORY / "harness/faults/README.md").read_text(), re.DOTALL
    )
    with patch.dict(NEMESES), patch.dict(INJECTORS):
        NEMESES.pop("truncate", None)  # a reader may have added it
        exec(nemesis, {})  # noqa: S102
        yield eval(scenario, vars(scenarios))  # noqa: S307


@pytest.mark.slow
def test_the_example_nemesis_is_validated_and_generated(example: Schedule) -> None:
    check(example)
    seeds = range(40)
    with_it = [draw(seed) for seed in seeds]
    del NEMESES["truncate"]
    using = [each for each in with_it if any(fault.kind == "truncate" for fault in each.faults)]
    assert using
    assert [each for each in with_it if each != draw(each.seed)] == using, "other seeds keep their schedules"


@pytest.mark.process
@pytest.mark.slow
async def test_the_example_scenario_passes(example: Schedule, tmp_path: Path) -> None:
    assert (await run(tmp_path, example, print)).problems == []


def test_the_readme_names_every_verdict() -> None:
    named = set(re.findall(r"`([a-z_]+)`", (REPOSITORY / "harness" / "faults" / "README.md").read_text()))
    assert MEANING.keys() <= named
