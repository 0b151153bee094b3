"""Checks the links between TLA+ actions (`@code`, `@check`), Python functions (`@spec`) and their tests."""

import ast
import inspect
import re
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import takewhile
from pathlib import Path

import pytest

from harness.modelcheck.manifest import load_suite
from harness.modelcheck.modules import read_used_modules
from harness.modelcheck.tlamodule import parse_module
from harness.traces.gather import SUBJECTS
from harness.traces.traces import list_actions
from tests.properties.search import MACHINES, WALKS

ROOT = Path(__file__).parents[2]
HANDOFF, HOST = "tla/handoff/ExclusiveHandoff.tla", "impl/callboard/core/hosts/host.py"
ACTIONS = {
    path.relative_to(ROOT).as_posix(): list_actions(subject)
    for name, subject in SUBJECTS.items()
    for path in read_used_modules(subject.spec.path, subject.spec.directory)
    if path.stem in {name, "ExclusiveTurns"}  # the handoff's traces include turns
}
ACTIONS |= {  # modules without trace validation
    path: [name for name, each in parse_module((ROOT / path).read_text()).definitions.items() if each.actors]
    for path in (
        "tla/handoff/MoveRule.tla",
        "tla/stores/FencedCommits.tla",
        "tla/stores/RetriedTurns.tla",
        "tla/stores/PipelinedTurns.tla",
    )
}
ACTIONS["tla/handoff/EarlyGrants.tla"] = ["GrantReleased"]  # the handoff's traces include it
ACTIONS["tla/Placement.tla"] = ["Change", "Grant", "Install", "Serve", "Stop", "LeaseEnds"]  # it has no @actor
SEARCHES = {
    f"make properties ONLY={name} ({Path(inspect.getfile(search)).relative_to(ROOT).as_posix()})"
    for name, search in {**MACHINES, **WALKS}.items()
}


@cache
def read_sources() -> dict[str, str]:
    paths = [*ROOT.glob("impl/callboard/**/*.py"), *ROOT.glob("harness/**/*.py"), *ROOT.glob("tla/**/*.tla")]
    texts = {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in paths}
    return {path: text for path, text in texts.items() if path in ACTIONS or "# @spec:" in text}


def read_tags(tag: str, text: str, line: int) -> list[str]:
    """Return the values of a tag in the comments directly above a line."""
    above = takewhile(lambda each: each.lstrip().startswith(("#", "\\*")), reversed(text.splitlines()[: line - 1]))
    return re.findall(f"@{tag}: (.*)", "\n".join(above))


def list_spec_links(text: str, scope: ast.Module | ast.ClassDef, prefix: str) -> Iterator[tuple[str, str]]:
    """Yield (action, function) for each action that a function names."""
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from list_spec_links(text, node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            for tag in read_tags("spec", text, node.lineno):
                module, _, names = tag.partition("::")
                yield from ((f"{module}::{name}", prefix + node.name) for name in names.split(", "))


def is_python_check(check: str) -> bool:
    """Return whether an `@check` names a search with its file, or a lemma or test as `path::function`."""
    path, _, function = check.partition("::")
    if not (function and path.startswith("tests/") and (ROOT / path).is_file()):
        return check in SEARCHES
    return (
        re.search(rf"^(async )?def {function}\(", (ROOT / path).read_text(encoding="utf-8"), re.MULTILINE) is not None
    )


# Each case changes one file, and parsing the others again would take most of its time.
parse_tla, load_models = cache(parse_module), cache(load_suite)


def find_problems(sources: Mapping[str, str]) -> Iterator[str]:
    configs = load_models(ROOT / "tla").configs
    to_code, to_spec = set[tuple[str, str]](), set[tuple[str, str]]()
    for path, text in sources.items():
        if path not in ACTIONS:
            to_spec.update(list_spec_links(text, ast.parse(text), f"{path}::"))
            continue
        commands = {f"tla/check {each.name}" for each in configs if each.source.stem == Path(path).stem}
        for name, action in parse_tla(text).definitions.items():
            functions, checks = read_tags("code", text, action.line), read_tags("check", text, action.line)
            to_code.update((f"{path}::{name}", each) for each in functions)
            is_of_system = name in ACTIONS[path] and all(each.owner != "environment" for each in action.actors)
            is_linked = functions and commands.intersection(checks) and any(map(is_python_check, checks))
            if is_of_system and not is_linked:
                yield f"{path}::{name} needs @code, and @check lines for TLC and for a search, lemma or test"
            unknown = (each for each in checks if each not in commands and not is_python_check(each))
            yield from (f"{each} does not check {path}" for each in unknown)
    yield from (f"{function} is missing, or lacks @spec: {action}" for action, function in to_code - to_spec)
    yield from (f"{action} is missing, or lacks @code: {function}" for action, function in to_spec - to_code)


def test_links_between_tla_actions_and_code_resolve_both_ways() -> None:
    assert list(find_problems(read_sources())) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "old", "new", "problem"),
    [
        (HOST, "def _accept(", "def _take(", "HostProtocol._accept is missing"),
        (HOST, ".tla::Accept", ".tla::Accept, Take", "Take is missing"),
        (HANDOFF, f"@code: {HOST}::HostProtocol._accept\n", "\n", "Accept needs @code"),
        (HANDOFF, "tla/check LIVEExclusiveHandoff", "tla/check MCLeases", "MCLeases does not check"),
        (HANDOFF, "ONLY=handoff", "ONLY=handover", "ONLY=handover (tests/properties/reference/exclusive_walk.py) does"),
        (HANDOFF, "exclusive_walk.py", "barrier_walk.py", "barrier_walk.py) does not check"),
        (HANDOFF, "::removals_are_final", "::removals_last", "removals_last does not check"),
        (HANDOFF, "@check: make properties", "make properties", "Leave needs @code, and @check lines"),
        ("tla/Placement.tla", "::confirm_clear", "::confirm", "confirm is missing"),
    ],
)
def test_broken_link_is_detected(path: str, old: str, new: str, problem: str) -> None:
    sources = read_sources()
    assert problem in "\n".join(find_problems(sources | {path: sources[path].replace(old, new)}))
