"""The record runs what is stale, failed or missing and nothing else, and its page is made of its files."""

from __future__ import annotations

import ast
import hashlib
import pickle
import shutil
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

import harness.record.__main__ as command
from harness.quick_tier import is_recorded
from harness.record import model, page
from harness.record.inputs import Tree, bare_python
from harness.record.parts import PARTS, Part
from harness.record.pieces import REPOSITORY, Piece, Result, keep, read

FILES = {
    ".gitignore": ".build/\n",
    "constraints.txt": "attrs==1\n",
    "harness/a.py": '"""Prose."""\nfrom callboard.core import b\nx = "harness.started:app", f"callboard.cli.{b}"\n',
    "harness/started.py": "x = 1\n",
    "harness/other.py": "x = 1\n",
    "harness/recorded/.keep": "",
    "impl/callboard/__init__.py": "x = 1\n",
    "impl/callboard/cli/lazy.py": "x = 1\n",
    "impl/callboard/core/b.py": "from . import c\n",
    "impl/callboard/core/c.py": "x = 1\n",
    "tests/conftest.py": "x = 1\n",
    "tests/core/test_a.py": "x = 1\n",
    "tests/core/hundred_mutants.json": "1",
    "tla/A.tla": 'x == "\\* 1" \\* prose\ny == /\\ a\n     /\\ b\n',
    str(page.PAGE): f"{page.BEGIN}\n{page.END}\n",
}
PATHS = ("harness/a.py", "tests/core", "tla")


def git(root: Path, *arguments: str) -> None:
    identity = ("-c", "user.name=n", "-c", "user.email=n@example.org", "-c", "commit.gpgsign=false")
    subprocess.run(["git", *identity, *arguments], cwd=root, check=True, capture_output=True)


def commit(root: Path) -> None:
    git(root, "add", "--all")
    git(root, "commit", "--message=m")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for file, text in FILES.items():
        (tmp_path / "first" / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "first" / file).write_text(text)
    git(tmp_path / "first", "init")
    commit(tmp_path / "first")
    return tmp_path / "first"


def test_the_page_is_made_of_the_files() -> None:
    tables = (REPOSITORY / page.PAGE).read_text(encoding="utf-8").partition(page.BEGIN)[2].partition(page.END)[0]
    assert tables.strip() == page.described(PARTS, REPOSITORY), "make record LIST=1 makes it anew"


@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.name)
def test_the_pieces_of_a_part_can_be_started(part: Part) -> None:
    pieces = part.pieces(1)
    assert len({each.name for each in pieces}) == len(pieces) > 0
    assert [
        path for each in pieces for path in (*each.paths, *each.read_from) if not (REPOSITORY / path).exists()
    ] == []
    pickle.dumps([each.run for each in pieces])


def test_a_result_is_stale_after_a_change_of_its_inputs_and_after_no_other(root: Path) -> None:
    piece = Piece("p", Result, PATHS)
    before = Tree(root).digest(piece)

    def is_stale(file: str, old: str, new: str) -> bool:
        assert old in FILES[file]
        (root / file).write_text(FILES[file].replace(old, new))
        digest = Tree(root).digest(piece)
        (root / file).write_text(FILES[file])
        return digest != before

    assert {file for file, text in FILES.items() if "1" in text and not is_stale(file, "1", "2")} == {
        "harness/other.py",
        "tests/core/hundred_mutants.json",
    }
    assert is_stale("tla/A.tla", "     /\\ b", "/\\ b")
    assert not is_stale("tla/A.tla", "prose", "more\n(* prose *)")
    assert not is_stale("harness/a.py", 'Prose."""', 'Other prose."""\n# A comment.')


def test_each_version_of_python_has_the_same_digest() -> None:
    text = 'class C:\n    async def f(self, a=0, *, b=None):\n        return f"é{a!r:>{b}}" "c", {**a}, False\n'
    assert hashlib.sha256(bare_python(ast.parse(text)).encode()).hexdigest()[:8] == "25ef5d2f"


def test_the_command_goes_on_in_a_clone_with_what_is_not_shown(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    good = partial(Result, counts={"runs": 1})
    runs: dict[str, Callable[[], Result]] = {"good": good, "bad": partial(Result, problems=["lost"]), "idle": Result}

    def record(*arguments: str) -> tuple[int, str]:
        pieces = [Piece(name, run, ["harness/other.py"] if name == "bad" else PATHS) for name, run in runs.items()]
        monkeypatch.setattr(command, "PARTS", [Part("p", "P", lambda _: pieces, 1, "{runs} runs", "About.")])
        monkeypatch.setattr(command, "REPOSITORY", root)
        ran = CliRunner().invoke(command.main, arguments)
        return ran.exit_code, ran.output

    monkeypatch.setenv("PYTHONHASHSEED", "0")  # so that it is restored
    assert record("p/nothing")[0] == 2
    assert (record("--list")[0], read("p", root).results) == (1, {})
    assert record("p/good")[0] == 0
    assert "**only 1 of 3 pieces have run**; 1 runs" in (root / page.PAGE).read_text()
    commit(root)
    git(root, "clone", ".", "../second")
    root = root.with_name("second")
    code, said = record("--jobs=2")
    assert (code, "2 ran now" in said, "it has shown nothing" in said) == (1, True, True)
    assert "**bad failed**: `lost`" in (root / page.PAGE).read_text()
    del runs["idle"]
    runs["bad"] = good
    assert record()[0] == 0
    assert "| 2 runs |" in (root / page.PAGE).read_text()
    (root / "tests/core/test_a.py").unlink()
    code, said = record()
    assert (code, "differ: tests/core/test_a.py" in said) == (2, True)
    assert (record("p/good", "--list")[0], record("p/bad")[0]) == (1, 0)


def test_the_quick_tier_is_sampled_only_while_every_model_is_recorded(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.rmtree(root / "tla")
    shutil.copytree(REPOSITORY / "tla" / "leases", root / "tla" / "leases")
    monkeypatch.setattr(model, "REPOSITORY", root)
    tree = Tree(root)
    digests = {each.name: tree.digest(each) for each in model.pieces()}
    for name, digest in digests.items():
        for problems in (["violated"], []):
            assert not is_recorded(root)
            keep("model", list(digests), name, Result(inputs=digest, problems=problems), root)
    assert is_recorded(root)
    module = root / "tla" / "leases" / "Leases.tla"
    module.write_text(module.read_text().replace("\nInit ==", "\nASSUME FALSE\nInit =="))
    model._modules.cache_clear()
    assert not is_recorded(root)
