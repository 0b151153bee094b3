"""Builds the explorer's JSON data: states, transitions, and documented variables and actions."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from harness.modelcheck.explain import Step
from harness.modelcheck.explore.tours import RULES, Tour
from harness.modelcheck.graph import Graph
from harness.modelcheck.modules import read_used_modules, read_whole_text
from harness.modelcheck.tlamodule import parse_module
from harness.modelcheck.values import State, Value

_COMMENT = re.compile(r"^\s+(\w+),?\s+\\\* (.+)$")
_DEFINITION = re.compile(r"^(\w+)(?:\([^)]*\))? ==")


def specified_name(name: str) -> str:
    """Map a bounded model's action name, such as `MCInstall`, to the specification's `Install`."""
    return name.removeprefix("MC")


def build_graph_page(name: str, title: str, module: Path, graph: Graph) -> dict[str, Any]:
    """Return the page data for a model's full state graph."""
    steps = [(edge.source, edge.action, edge.target) for edge in graph.edges]
    return _build_page(name, title, module, graph.states, steps, tour=False) | {"initial": graph.initial[0]}


def build_tour_page(name: str, tour: Tour, module: Path, steps: Sequence[Step], violated: str) -> dict[str, Any]:
    """Return the page data for one behavior. `violated` names the property that it breaks, if any."""
    moves = [(at - 1, specified_name(step.action), at) for at, step in enumerate(steps) if at]
    return _build_page(name, tour.title, module, [step.values for step in steps], moves, tour=True) | {
        "initial": 0,
        "violated": violated,
        "rule": RULES[violated] if violated else "",
        "explanation": tour.explanation,
    }


def _build_page(
    name: str, title: str, module: Path, states: Sequence[State], steps: Iterable[tuple[int, str, int]], *, tour: bool
) -> dict[str, Any]:
    parsed, comments = parse_module(read_whole_text(module)), read_comments(module)
    variables = sorted(states[0], key=parsed.variables.index)
    values: dict[str, int] = {}  # keyed by JSON text, because True == 1 in Python

    def encode(variable: str, value: Value) -> str:
        if parsed.owners.get(variable) == "replica" and isinstance(value, Mapping):
            value = tuple(value[each] for each in sorted(value, key=str))  # r1, r2, ...: one card for each
        return json.dumps(_to_json(value))

    rows = [[values.setdefault(encode(each, state[each]), len(values)) for each in variables] for state in states]
    actions: dict[str, int] = {}
    moves = [[source, actions.setdefault(action, len(actions)), target] for source, action, target in steps]
    return {
        "name": name,
        "title": title,
        "tour": tour,
        "variables": [
            {"name": each, "owner": parsed.owners.get(each, ""), "about": comments.get(each, "")} for each in variables
        ],
        "actions": [{"name": each, "about": comments.get(each, "")} for each in actions],
        "values": [json.loads(each) for each in values],
        "states": rows,
        "steps": moves,
    }


def read_comments(module: Path) -> Mapping[str, str]:
    """Return the comment for each variable and definition that has one, by name.

    A name without a comment gets that of its namesake in an instantiated module, whose action it usually wraps.
    """
    text = read_whole_text(module) + "".join(read_used_modules(module, module.parent).values())
    found: dict[str, str] = {}
    above: list[str] = []
    for line in text.splitlines():
        if (beside := _COMMENT.match(line)) and not line.strip().startswith("/\\"):
            found.setdefault(beside[1], beside[2])
        if line.startswith("\\* "):
            above.append(line.removeprefix("\\* "))
            continue
        comment = " ".join(each for each in above if not each.startswith("@"))
        if comment and (definition := _DEFINITION.match(line)):
            found.setdefault(definition[1], comment)
        above = []
    return found


def _to_json(value: Value) -> Any:
    """Convert a value to JSON: sets to {"set": [...]}, records to {"record": {...}}, sequences to arrays."""
    if isinstance(value, frozenset):
        return {"set": [_to_json(each) for each in sorted(value, key=repr)]}
    if isinstance(value, Mapping):
        return {"record": {str(key): _to_json(each) for key, each in value.items()}}
    if isinstance(value, tuple):
        return [_to_json(each) for each in value]
    return value
