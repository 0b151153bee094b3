"""Recorded Hypothesis examples for seeded bugs that take long to find.

The test tries the recorded example of a bug first. If it no longer reproduces the bug because the machine has
changed, the test falls back to a full search. To record all examples again, run:

    python -m tests.properties.reference.recorded_examples
"""

from __future__ import annotations

import json
import time
from pathlib import Path

import hypothesis
from hypothesis.errors import HypothesisException
from hypothesis.stateful import run_state_machine_as_test

from harness.seeded_bugs import BUGS, Bug, inject_bug
from tests.properties.reference.support import bounded, name_of, search, steps_of
from tests.seeded_bugs.detectors import REQUIRED_DETECTORS, Limits, machine_of

FILE = Path(__file__).with_name("recorded_examples.json")
LONG_S = 0.5
"""Minimum CPU time of a search for its example to be recorded."""


def shows(bug: Bug) -> bool:
    """Return whether there is an example for this bug that still shows it."""
    example = json.loads(FILE.read_text(encoding="utf-8")).get(bug.name)
    if example is None:
        return False
    machine = machine_of(bug)
    replayed = hypothesis.reproduce_failure(hypothesis.__version__, example.encode())(type("Replayed", (machine,), {}))
    try:
        with inject_bug(bug):
            run_state_machine_as_test(replayed, settings=bounded(1, steps_of(machine)))
    except AssertionError as failure:
        return name_of(failure) in bug.properties
    except HypothesisException:
        return False
    return False


def main() -> None:
    """Search for all bugs that machines have to find, and record the examples of long searches."""
    found = {}
    for name in REQUIRED_DETECTORS["machines"]:
        bug, began_s = BUGS[name], time.process_time()
        machine = machine_of(bug)
        with inject_bug(bug):
            effort, _ = search(machine, examples=Limits().examples, steps=steps_of(machine), properties=bug.properties)
        if time.process_time() - began_s > LONG_S:
            found[name] = effort.example
    FILE.write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
