"""The mutants of the code: what is changed and what is not, what a run says of them, and the fixed hundred."""

from __future__ import annotations

import ast
import io
import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from attrs import evolve
from click.testing import CliRunner
from rich.console import Console

import harness.checking.mutation.__main__ as mutation
from callboard.cli.dependent import dependent
from harness.checking.mutation import explained, hundred
from harness.checking.mutation.baseline import Baseline
from harness.checking.mutation.campaign import Result
from harness.checking.mutation.judge import HYPOTHESIS_PROFILE, REPOSITORY, Source, read_code, swap
from harness.checking.mutation.operators import Mutant, find
from harness.checking.mutation.probes import reaching, with_probes
from harness.checking.mutation.slip import SLIPS
from harness.checking.mutation.slip_operators import find_with_slips

EXAMPLES = {
    "boundary": ("a < b", "a <= b"),
    "comparison": ("a == b", "a != b"),
    "arithmetic": ("a + b", "a - b"),
    "boolean connective": ("a and b", "a or b"),
    "dropped operand": ("a and b", "b"),
    "removed not": ("not a", "a"),
    "constant": ("7", "8"),
    "opposite function": ("min(a, b)", "max(a, b)"),
    "slice off by one": ("a[b:]", "a[b + 1:]"),
    "range off by one": ("range(a)", "range(a - 1)"),
    "dropped change": ("evolve(a, b=c)", "evolve(a)"),
    "negated condition": ("a if b else c", "a if not b else c"),
    "return None": ("a", "(nothing)"),
}


def mutants_of(text: str) -> list[Mutant]:
    return find("m", ast.parse(text))


@pytest.mark.parametrize("operator", EXAMPLES)
def test_each_operator(operator: str) -> None:
    before, after = EXAMPLES[operator]
    text = f"def f(a, b, c):\n    return {before}\n"
    changed = []
    for index, mutant in enumerate(mutants_of(text)):
        tree = ast.parse(text)
        find("m", tree)[index].put()
        changed.append((mutant.operator, ast.unparse(tree).splitlines()[-1].strip()))
    assert (operator, "return None" if operator == "return None" else f"return {after}") in changed


@pytest.mark.parametrize(
    ("statement", "dropped"),
    [
        ("self.x = 1", True),
        ("self.x += 1", True),
        ("del self.x", True),
        ("self.g()", True),
        ("raise ValueError", True),
        ("y = 1", False),
        ("y = 1\n    y = 2", True),
        ("for y in z:\n        continue", True),
        ("for y in z:\n        break", True),
        ("assert self.x", False),
        ("'text'", False),
        ("import os", False),
        ("assert_never(self)", False),
    ],
)
def test_statements_are_dropped_that_change_something(statement: str, dropped: bool) -> None:
    found = mutants_of(f"def f(self, z):\n    {statement}\n")
    assert any(each.operator == "dropped statement" for each in found) is dropped


@pytest.mark.parametrize(
    "text",
    [
        '"""Text."""',
        "def f(a: Literal[1]) -> Literal[2]:\n    pass",
        "@decorated(1)\ndef f():\n    pass",
        "Event = A | B[C]",
        "LIMIT = 7",
        "def __repr__(self):\n    return self.a + 1",
        "def f(a):\n    assert a > 1, a + 2",
        'def f(a):\n    f"{a + 1}"',
        "def f(self):\n    if self.trace is not None:\n        self.trace(1)",
    ],
)
def test_what_is_not_mutated(text: str) -> None:
    assert mutants_of(text) == []


def test_names_do_not_depend_on_lines() -> None:
    text = "def f(a):\n    g(1)\n    g(1)\n"
    before, after = mutants_of(text), mutants_of("\n\n" + text)
    assert [each.name for each in before] == [each.name for each in after]
    assert len({each.name for each in before}) == len(before)


def live_module(text: str) -> tuple[Source, dict[str, object]]:
    tree = ast.parse(text)
    namespace: dict[str, object] = {}
    code = compile(tree, "m.py", "exec")
    exec(code, namespace)  # noqa: S102  # the module under mutation
    return Source(Path("m.py"), tree, code, find("m", tree)), namespace


def test_code_is_swapped_in_living_functions() -> None:
    source, namespace = live_module("def f(a):\n    return a + 1\n")
    function = namespace["f"]
    assert callable(function)
    mutant = next(each for each in source.mutants if each.operator == "arithmetic")
    assert swap(source, mutant, [function])  # type: ignore[list-item]
    assert function(5) == 4


CAMPAIGN = """
import json, sys
from harness.checking.mutation.baseline import Baseline
from harness.checking.mutation.campaign import Campaign, Task
from harness.checking.mutation.judge import read_code
sources = read_code(["sidecars.ring"])
blind, looking = sys.argv[1:]
found = []
campaign = Campaign(sources, Baseline({blind: 1.0, looking: 1.0}, {}), 2, found.append)
mutants = sources["sidecars.ring"].mutants
indices = [at for at, each in enumerate(mutants) if each.function in ("ring_hash", "virtual_nodes")]
tasks = [Task("sidecars.ring", index, tests) for index in indices for tests in ((blind, looking), (blind,))]
assert campaign.run(tasks) == 0
print(json.dumps([[each.outcome, each.killer] for each in found]))
"""
LOOKING = "tests/sidecars/core/test_ring.py::test_golden_values"
BLIND = "tests/core/test_lease_times.py::test_how_often_hosts_renew"


@pytest.mark.sampled
def test_a_test_that_looks_kills_and_one_that_does_not_look_lets_everything_pass() -> None:
    """The mutants of the ring's hashes, each judged by both tests and by the blind one alone."""
    environment = {**os.environ, "PYTHONHASHSEED": "0", "HYPOTHESIS_PROFILE": HYPOTHESIS_PROFILE}
    environment["PYTHONPATH"] = os.pathsep.join([str(REPOSITORY), str(REPOSITORY / "impl")])
    command = [sys.executable, "-c", CAMPAIGN, BLIND, LOOKING]
    ran = subprocess.run(command, cwd=REPOSITORY, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    found = json.loads(ran.stdout.splitlines()[-1])
    outcomes = Counter(outcome for outcome, _ in found)
    assert {killer for outcome, killer in found if outcome == "killed"} == {LOOKING}
    assert outcomes["killed"] >= len(found) // 4 > 1
    assert outcomes["survived"] >= len(found) // 2


def result(name: str, outcome: str, operator: str = "constant") -> Result:
    mutant = evolve(
        mutants_of("def f():\n    return 7\n")[0], module=name.split(".", maxsplit=1)[0], before=name, operator=operator
    )
    return Result(mutant, outcome, "a test" if outcome == "killed" else None)


@pytest.mark.sampled
def test_one_survivor_of_a_whole_run_is_listed_and_fails_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    left = result("x.left", "survived")
    found = [*(result(f"x.{n}", "killed") for n in range(300)), left]
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    monkeypatch.setenv("HYPOTHESIS_PROFILE", HYPOTHESIS_PROFILE)
    monkeypatch.setattr(mutation, "measure", lambda: Baseline({}, {}))
    monkeypatch.setattr(mutation, "_judge", lambda *_args, **_kwargs: found)
    sources = read_code(["sidecars.ring"])
    monkeypatch.setattr(mutation, "read_code", lambda _modules: sources)
    reasons: dict[str, str] = {}
    monkeypatch.setattr(explained, "read", lambda: reasons)

    def exit_code(*options: str) -> int:
        with pytest.raises(SystemExit) as ended:
            mutation.main(list(options))
        assert isinstance(ended.value.code, int)
        return ended.value.code

    assert exit_code() == 1
    assert f"survives (survived), line 2: {left.mutant.name}" in capsys.readouterr().out.splitlines()
    assert exit_code("--module", "sidecars.ring") == 1
    reasons[left.mutant.name] = "for a good reason"
    assert exit_code() == 0
    reasons[found[0].mutant.name] = "for a reason that does not hold"
    assert exit_code() == 1
    del reasons[found[0].mutant.name]
    found[0] = result("x.0", "unreached")
    assert exit_code() == 1


def test_explanations_are_checked(tmp_path: Path) -> None:
    path = tmp_path / "explained.toml"
    path.write_text('[[explained]]\nreason = "too short"\nmutants = ["a.f | x"]\n')
    with pytest.raises(explained.ExplanationError, match="explains nothing"):
        explained.read(path)
    entry = '[[explained]]\nreason = "both sides of it are the same"\nmutants = ["a.f | x", "b.g | y"]\n'
    path.write_text(entry + entry)
    with pytest.raises(explained.ExplanationError, match="explained twice"):
        explained.read(path)
    path.write_text(entry)
    reasons = explained.read(path)
    assert explained.missing(reasons, ["a", "b"], ["a.f | x"]) == ["b.g | y"]
    assert explained.missing(reasons, ["a"], []) == ["a.f | x"]


def test_explained_mutants_exist_and_names_are_distinct() -> None:
    sources = read_code()
    names = [mutant.name for source in sources.values() for mutant in source.mutants]
    assert len(set(names)) == len(names) > 1000
    assert explained.missing(explained.read(), sources, names) == []


def test_mutants_of_changed_code_or_of_a_changed_test_are_left_out(tmp_path: Path) -> None:
    text = "def f(a):\n    return a + 1\ndef g(a):\n    return a + 1\n"
    source, _ = live_module(text)
    path = tmp_path / "hundred.json"
    there, other = (each.name for each in source.mutants if each.operator == "constant" and each.function == "g")
    test = "tests/harness/test_mutation.py::test_each_operator"
    entries = [("m.g | constant | 2 -> 3", test), (there, test), (other, "tests/renamed.py::test_each_operator")]
    path.write_text(json.dumps([{"mutant": name, "killer": killer} for name, killer in entries]))
    tasks, changed = hundred.tasks({"m": source}, path)
    assert changed == ["m.g | constant | 2 -> 3", other]
    assert [(source.mutants[each.index].name, each.tests) for each in tasks] == [(there, (test,))]


def test_too_few_of_the_hundred_are_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "hundred.json"
    path.write_text(json.dumps([{"mutant": "m.g | constant | 2 -> 3", "killer": "t1"}] * 100))
    monkeypatch.setattr(hundred, "HUNDRED", path)
    said = io.StringIO()
    assert mutation._hundred(Console(file=said, width=200), {}, {}, 1) == 1
    assert "only 0 of the hundred are left: choose them anew" in said.getvalue()


def test_a_module_that_does_not_exist_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    monkeypatch.setenv("HYPOTHESIS_PROFILE", HYPOTHESIS_PROFILE)
    ran = CliRunner().invoke(mutation.main, ["--module", "nonsense"])
    assert (ran.exit_code, "nonsense" in ran.output) == (2, True)


def test_a_fixed_hundred_mutants_are_killed() -> None:
    command = dependent(sys.executable, "-m", "harness.checking.mutation", "--hundred")
    ran = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout


def test_each_slip_fits_the_present_code() -> None:
    code = REPOSITORY / "impl" / "callboard"
    assert [name for name, slip in SLIPS.items() if (code / slip.file).read_text().count(slip.find) != 1] == []


# -- the code around the core ----------------------------------------------------------------------------------------

WAITING = """
async def f(self, number):
    while self.open:
        try:
            await self.write()
            self.count += 1
        except Refused:
            self.timer.cancel()
        except Unknown:
            log.info("unknown", attempt=1)
            return
        if number < self.newest:
            continue
"""


@pytest.mark.parametrize(
    ("operator", "text"),
    [
        ("caught too widely", "except (Refused, Unknown):"),
        ("caught too widely", "except Unknown.__base__:"),
        ("retry", "except Refused:\n            raise"),
        ("retry", "continue\n        break"),
        ("comparison left out", "if False:"),
        ("other order", "self.count += 1\n            await self.write()"),
        ("timer not cancelled", "except Refused:\n            pass"),
    ],
)
def test_each_operator_that_imitates_a_slip(operator: str, text: str) -> None:
    changed = []
    for index, mutant in enumerate(find_with_slips("m", ast.parse(WAITING), {"Unknown": "Error"})):
        if mutant.operator == operator:
            tree = ast.parse(WAITING)
            find_with_slips("m", tree, {"Unknown": "Error"})[index].put()
            changed.append(ast.unparse(ast.fix_missing_locations(tree)))
    assert any(text in each for each in changed), changed


def test_reached_lines_are_kept_for_the_text_that_has_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    measure, change, copy = Mock(return_value=[]), Mock(), Mock(folder=tmp_path / "copy")
    for name, value in {"KEPT": tmp_path, "REPOSITORY": tmp_path, "_measure": measure, "_probed": Mock()}.items():
        monkeypatch.setattr(f"harness.checking.mutation.probes.{name}", value)
    change.name = "one"
    copies = Mock(each=lambda work, items: [work(copy, item) for item in items])
    copy.folder.mkdir()
    (tmp_path / "test_a.py").write_text("new")
    for copied, runs in (("old", 1), ("new", 2), ("new", 2)):
        (copy.folder / "test_a.py").write_text(copied)
        reaching([change], [change], ["test_a.py"], copies)
        assert measure.call_count == runs


def test_a_probe_logs_once_that_its_lines_were_reached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "def f(a):\n    'Text.'\n    if a:\n        return 1\n    return 2\n"
    namespace: dict[str, Any] = {}
    monkeypatch.setattr(sys, "reached", set(), raising=False)
    exec(with_probes(text, {"one": (4, 4), "two": (5, 5)}, tmp_path / "log"), namespace)  # noqa: S102
    assert (namespace["f"](0), namespace["f"](0), namespace["f"].__doc__) == (2, 2, "Text.")
    assert (tmp_path / "log").read_text() == '{"reached": "two"}\n'
