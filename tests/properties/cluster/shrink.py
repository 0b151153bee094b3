"""Shrinks a counterexample of `ClusterMachine` by replaying its printed steps with some left out.

Hypothesis's shrinker expects to try thousands of examples, but a cluster takes a second or two for each. Deleting whole
steps needs a few dozen (delta debugging: Zeller and Hildebrandt, 2002), and shows that the printed steps reproduce.
"""

import ast
import inspect
import re
from collections.abc import Callable, Sequence
from functools import cache

from harness.checkers.violation import PropertyViolation
from tests.properties.cluster.machine import ClusterMachine


def replay(steps: Sequence[str]) -> PropertyViolation | None:
    """Run lines such as `state.heal(then_ms=0)` on a new machine, and return the first violation."""
    state = ClusterMachine()
    with state.resources:
        try:
            for step in steps:
                exec(step, {"state": state})  # noqa: S102 - Hypothesis printed it
            state.check_end()
        except PropertyViolation as violation:
            found = PropertyViolation(violation.name, violation.text)  # a traceback would keep the cluster in memory
            found.__notes__ = getattr(violation, "__notes__", [])
            return found
    return None


def shrink(
    steps: Sequence[str], violation: PropertyViolation, say: Callable[[str], None]
) -> tuple[Sequence[str], PropertyViolation]:
    """Return fewer and simpler steps that violate the same property, and their violation."""
    steps, attempt = tuple(map(_format_step, steps)), cache(replay)
    say(f"{violation.name} is violated after {len(steps)} steps; shrinking")
    steps, violation = _drop_option(", busy=True", steps, violation, attempt)
    size = len(steps)
    while size:
        before = len(steps)
        for end in range(before, 1, -size):
            shorter = (*steps[: max(1, end - size)], *steps[end:])  # the first step starts the cluster
            if (found := attempt(shorter)) and found.name == violation.name:
                steps, violation = shorter, found
                say(f"shrunk to {len(steps)} steps")
        # A deletion shifts the timing of later steps, so one that failed before may succeed now.
        size = len(steps) // 2 if len(steps) < before and size == 1 else size // 2
    for at in range(1, len(steps)):  # a step that is needed only for its delay would mislead the reader
        simpler = (*steps[:at], re.sub(r".*then_ms", "state.wait(ms", steps[at]), *steps[at + 1 :])
        if (found := attempt(simpler)) and found.name == violation.name:
            steps, violation = simpler, found
    if not any(re.match(r"state\.(disturb_|move_shards)", step) for step in steps):
        steps, violation = _drop_option(", with_agents=True", steps, violation, attempt)
    return steps, violation


def _drop_option(
    option: str,
    steps: Sequence[str],
    violation: PropertyViolation,
    attempt: Callable[[Sequence[str]], PropertyViolation | None],
) -> tuple[Sequence[str], PropertyViolation]:
    """Remove an option from the first step, unless the violation needs it."""
    simpler = (steps[0].replace(option, ""), *steps[1:])
    if option in steps[0] and (found := attempt(simpler)) and found.name == violation.name:
        return simpler, found
    return steps, violation


def _format_step(step: str) -> str:
    """Order the arguments as in the rule's signature. Drop defaults, and the name of a leading string."""
    call = ast.parse(step, mode="eval").body
    assert isinstance(call, ast.Call)
    rule = ast.unparse(call.func).removeprefix("state.")
    values = {each.arg: ast.literal_eval(each.value) for each in call.keywords}
    _, *parameters = inspect.signature(getattr(ClusterMachine, rule)).parameters.values()
    names = [
        parameter.name for parameter in parameters if values.get(parameter.name, parameter.default) != parameter.default
    ]
    arguments = [f"{name}={values[name]!r}" for name in names]
    if isinstance(values[names[0]], str):
        arguments[0] = repr(values[names[0]])
    return f"state.{rule}({', '.join(arguments)})".replace("'", '"')
