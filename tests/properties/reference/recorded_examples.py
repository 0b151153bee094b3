"""Recorded Hypothesis examples and walk seeds for seeded bugs that take long to find.

The test tries the recorded example of a bug first. If it no longer reproduces the bug because the machine has
changed, the test falls back to a full search. To record all examples again, run:

    python -m tests.properties.reference.recorded_examples
"""

import json
import time
from pathlib import Path

import hypothesis
from hypothesis.errors import HypothesisException
from hypothesis.stateful import run_state_machine_as_test

from harness.seeded_bugs import BUGS, Bug, inject_bug
from tests.properties.reference.machines import find_machine, find_walk, search_walks
from tests.seeded_bugs.detectors import Limits
from tests.support.models import get_step_count, get_violated_property, make_search_settings, search

FILE = Path(__file__).with_name("recorded_examples.json")
LONG_S = 0.5
"""Minimum CPU time of a search for its example to be recorded."""


def reproduces(bug: Bug) -> bool:
    """Return whether the bug has a recorded example that still fails."""
    example = json.loads(FILE.read_text(encoding="utf-8")).get(bug.name)
    if example is None:
        return False
    if (machine := find_machine(bug)) is None:
        return search_walks(bug, [example]) is not None
    replayed = hypothesis.reproduce_failure(hypothesis.__version__, example.encode())(type("Replayed", (machine,), {}))
    try:
        with inject_bug(bug):
            run_state_machine_as_test(replayed, settings=make_search_settings(1, get_step_count(machine)))
    except AssertionError as failure:
        return get_violated_property(failure) in bug.properties
    except HypothesisException:
        return False
    return False


def find_example(bug: Bug) -> str | int | None:
    """Return a failing example of the bug's machine, or a failing seed of its walk. None if it has neither."""
    if machine := find_machine(bug):
        with inject_bug(bug):
            effort, _ = search(
                machine, examples=Limits().examples, steps=get_step_count(machine), properties=bug.properties
            )
        return effort.example
    found = search_walks(bug, range(Limits().examples)) if find_walk(bug) else None
    return found[0] if found else None


def main() -> None:
    """Search for all bugs that machines and walks must find, and record the results of long searches."""
    found = {}
    for name, bug in BUGS.items():
        began_s = time.process_time()
        if (example := find_example(bug)) is not None and time.process_time() - began_s > LONG_S:
            found[name] = example
    FILE.write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
