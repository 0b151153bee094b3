"""Recorded Hypothesis examples and walk seeds for seeded bugs that take long to find.

`python -m tests.seeded_bugs.seeds machines walks` replaces those that are stale.
"""

import time
from pathlib import Path

import hypothesis
from hypothesis.errors import HypothesisException
from hypothesis.stateful import run_state_machine_as_test

from harness.seeded_bugs import Bug, inject_bug
from tests.properties.reference.machines import find_machine, search_walks
from tests.seeded_bugs.detectors import Limits
from tests.seeded_bugs.seeds import RecordedSeeds, is_recording
from tests.support.models import get_step_count, get_violated_property, make_search_settings, search

FILE = Path(__file__).with_name("recorded_examples.json")
EXAMPLES, WALK_SEEDS = RecordedSeeds("machines", FILE), RecordedSeeds("walks", FILE)
LONG_S = 0.5
"""Minimum CPU time of a search for its example to be recorded."""


def reproduces(bug: Bug) -> bool:
    """Return whether the bug has a recorded example that still fails."""
    example = EXAMPLES.read().get(bug.name)
    if example is None:
        return False
    if (machine := find_machine(bug)) is None:
        return search_walks(bug, [int(example)]) is not None
    replay = hypothesis.reproduce_failure(hypothesis.__version__, str(example).encode())
    replayed = replay(type("Replayed", (machine,), {}))
    try:
        with inject_bug(bug):
            run_state_machine_as_test(replayed, settings=make_search_settings(1, get_step_count(machine)))
    except AssertionError as failure:
        return get_violated_property(failure) in bug.properties
    except HypothesisException:
        return False
    return False


def require_example(bug: Bug) -> None:
    """Fail unless the recorded example reproduces the bug or, if there is none, a search of its machine finds it.

    A search gets its whole budget, because Hypothesis repeats only examples exactly, and not searches.
    """
    if bug.name in EXAMPLES.read():
        if reproduces(bug):
            return
        EXAMPLES.fail_unless_recording(bug.name)
    machine, began_s = find_machine(bug), time.process_time()
    assert machine is not None
    with inject_bug(bug):
        effort, _ = search(
            machine, examples=Limits().examples, steps=get_step_count(machine), properties=bug.properties
        )
    if is_recording():
        EXAMPLES.write(bug.name, effort.example if time.process_time() - began_s > LONG_S else None)
        if not reproduces(bug):  # a test must not depend on an example that fails only sometimes
            EXAMPLES.write(bug.name, None)


def require_walk(bug: Bug) -> None:
    """Fail unless the recorded seed of the bug's walk finds it or, if there is none, one of the first seeds does."""
    WALK_SEEDS.require(bug.name, lambda seed: search_walks(bug, [seed]), range(Limits().examples))
