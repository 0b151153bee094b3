"""Tests generated document sections, and that developer documents refer only to things that exist."""

import re
from functools import cache
from pathlib import Path

import pytest

from harness.cluster.processes import REPOSITORY
from harness.faults.verdicts import HEADLINE, MEANING
from harness.modelcheck.manifest import load_suite
from harness.seeded_bugs import BUGS
from harness.tools.documents import format_markdown_table, write_section

DIRECTORIES = ("impl", "spec", "harness", "tests", "tla")
DOCUMENTS = (
    "README.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "impl/README.md",
    "spec/*.md",
    "spec/guide/limits.md",
    "tests/*.md",
    "harness/**/*.md",
    "tla/**/*.md",
)
SOURCES = {".py", ".tla", ".cfg", ".toml", ".proto", ".txt", ".sh", ""}
EXAMPLES = {"MODULE_Variant"}
LINK = re.compile(r"\]\(([^)# ]+)[^)]*\)")
CODE = re.compile(r"`([^`\n]+)`")
NAME = re.compile(r"(?<![\w*])(?:[a-z]+_\w*[a-z0-9]|[A-Z]\w*[a-z]\w*)(?![\w*])")
"""Matches words that look like identifiers, because they contain an underscore or start with a capital letter."""


def test_write_section_replaces_only_the_marked_section(tmp_path: Path) -> None:
    document = tmp_path / "README.md"
    document.write_text("a\n<!-- one -->\nold\n<!-- end -->\nb\n<!-- two -->\nkept\n<!-- end -->\n")
    write_section(
        document, "<!-- one -->", "<!-- end -->", format_markdown_table(("what", "count"), [("x", 1)], words=1)
    )
    assert document.read_text() == (
        "a\n<!-- one -->\n\n| what | count |\n| --- | --: |\n| x | 1 |\n\n<!-- end -->\n"
        "b\n<!-- two -->\nkept\n<!-- end -->\n"
    )
    with pytest.raises(ValueError, match=r"README\.md has no <!-- three -->"):
        write_section(document, "<!-- three -->", "<!-- end -->", "")


@cache
def collect_source_words() -> frozenset[str]:
    """Return every word in the source files, and the names of those files."""
    files = [
        path for directory in DIRECTORIES for path in (REPOSITORY / directory).rglob("*") if path.suffix in SOURCES
    ]
    texts = (path.read_text(encoding="utf-8", errors="replace") for path in files if path.is_file())
    return frozenset(word for text in texts for word in re.findall(r"\w+", text)) | {path.stem for path in files}


def find_dangling(text: str, directory: Path) -> list[str]:
    """Return the files, modules, make targets and identifiers that `text` mentions but that do not exist."""
    targets = re.findall(r"^([a-z-]+):", (REPOSITORY / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)
    code = CODE.findall(text) + re.findall(r"^(?: {4}|\$ )(make [a-z-]+)", text, re.MULTILINE)
    modules = [REPOSITORY / name.replace(".", "/") for name in re.findall(r"python -m ((?:harness|spec)[\w.]*)", text)]
    return [
        *(link for link in LINK.findall(text) if "://" not in link and not (directory / link).exists()),
        *(str(path) for path in modules if not path.is_dir() and not path.with_suffix(".py").exists()),
        *(name for each in code for name in re.findall(r"^make ([a-z-]+)", each) if name not in targets),
        *(name for each in code for name in NAME.findall(each) if name not in collect_source_words() | EXAMPLES),
    ]


@pytest.mark.slow
def test_developer_documents_have_no_dangling_references() -> None:
    documents = [path for pattern in DOCUMENTS for path in REPOSITORY.glob(pattern)]
    assert len(documents) > 10
    found = {path: find_dangling(path.read_text(encoding="utf-8"), path.parent) for path in documents}
    assert {path: names for path, names in found.items() if names} == {}


def test_the_map_names_every_package_of_the_harness() -> None:
    harness = REPOSITORY / "harness"
    named = set(re.findall(r"^\| \[(\w+)", (harness / "README.md").read_text(encoding="utf-8"), re.MULTILINE))
    assert named == {path.parent.name for path in harness.glob("*/__init__.py")}


@pytest.mark.slow
def test_mentioned_make_targets_exist() -> None:
    """Every `make` target that a document, CI workflow, comment or message mentions must exist."""
    command = re.compile(r"(?:`|\$ |run: |^#? {3,}|^(?=make \S+(?:$|  | [A-Z]+=)))(make [a-z-]+)", re.MULTILINE)
    files = [path for directory in (*DIRECTORIES, ".github") for path in (REPOSITORY / directory).rglob("*")]
    named = {
        each: path
        for path in (*files, *REPOSITORY.glob("*.md"))
        if path.suffix in {*SOURCES, ".md", ".yml", ".yaml"} and path.is_file() and not path.samefile(__file__)
        for each in command.findall(path.read_text(encoding="utf-8"))
    }
    assert "make test-slow" in named
    assert {each: path for each, path in named.items() if find_dangling(f"`{each}`", REPOSITORY)} == {}


def test_quoted_model_verdicts_are_current() -> None:
    text = " ".join((REPOSITORY / "spec/guide/model-checking.md").read_text().split())
    suite = load_suite(REPOSITORY / "tla")
    names = ("MCFailover", "LIVEExclusiveHandoff", "Placement", "MCTwoMoves", "MCDeposedLeader")
    for model in map(suite.config, names):
        assert f"{model.bounds} {model.distinct} states: tla/check {model.name}" in text


def test_quoted_fault_verdicts_are_current() -> None:
    page = (REPOSITORY / "spec/guide/fault-injection.md").read_text().partition("## Break your application")[0]
    assert re.findall(r"^  valid +(\w+): (.*)", page, re.MULTILINE) == [(name, MEANING[name]) for name in HEADLINE]


def read_rows(document: str, headings: str) -> list[list[str]]:
    """Return the rows of all tables that have these headings."""
    sections = (REPOSITORY / document).read_text(encoding="utf-8").split(f"\n| {headings} |")[1:]
    sections = [each for each in sections if each.startswith("\n")]  # others have further headings
    lines = [line for section in sections for line in section.partition("\n\n")[0].splitlines()[2:]]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def names_tests(cell: str) -> bool:
    """Return whether a table cell contains pytest node ids, and all of those tests exist."""
    named = re.findall(r"(tests/[\w/]+\.py)::(test_\w+)", cell)
    return bool(named) and all(
        (REPOSITORY / file).is_file()
        and re.search(
            rf"^( *(async )?def {name}\(|{name} = )", (REPOSITORY / file).read_text(encoding="utf-8"), re.MULTILINE
        )
        for file, name in named
    )


def test_the_reading_order_names_what_its_files_contain() -> None:
    for link, description in read_rows("spec/guide/one-guarantee.md", "File | What it shows"):
        text = (REPOSITORY / "spec/guide" / LINK.findall(link)[0]).read_text(encoding="utf-8")
        names = [name for name in CODE.findall(description) if not name.startswith("make ")]
        assert names, link
        assert [name for name in names if name not in text] == [], link


def test_each_documented_limit_names_its_tests() -> None:
    bounds = read_rows("spec/guide/limits.md", "Limit | Value | If you reach it")
    bounds += read_rows("spec/guide/limits.md", "Limit | Value") + read_rows("spec/limits.md", "Limit | Value")
    assert len(bounds) > 50
    # The tests are in an HTML comment after the value, so that the site does not show them.
    assert [what for what, value, *_ in bounds if not names_tests(value.partition("<!--")[2])] == []


def test_each_invariant_names_its_check_and_its_seeded_bug() -> None:
    invariants = read_rows("spec/README.md", "invariant | check | seeded bug")
    assert len(invariants) == 9
    for invariant, check, bugs in invariants:
        assert names_tests(check), invariant
        assert set() < set(CODE.findall(bugs)) <= BUGS.keys(), invariant


@pytest.mark.parametrize("cell", ["", "`host/host.py`", "`tests/gone.py::test_a`", "`tests/support/cart.py::test_a`"])
def test_table_cell_must_name_existing_test(cell: str) -> None:
    assert not names_tests(cell)


@pytest.mark.slow
def test_dangling_references_are_found() -> None:
    undefined = "Nobody" + "Knows"  # split, because every word in this file counts as an existing name
    text = f"[a](gone.md), `python -m harness.gone`, `make nothing`, `{undefined}`, `make test`, `HandoffSettings`"
    assert [Path(each).name for each in find_dangling(text, REPOSITORY)] == ["gone.md", "gone", "nothing", undefined]


def test_supported_dapr_versions_match_tested_ones() -> None:
    page = REPOSITORY / "spec/guide/dapr.md"
    tried = re.findall(r"daprd-(1\.\d+)\.", (REPOSITORY / "harness/dapr/README.md").read_text(encoding="utf-8"))
    for path in (page, REPOSITORY / "README.md", REPOSITORY / "impl/callboard/core/dapr/checks.py"):
        ranges = re.findall(r"\b(1\.\d\d) to (1\.\d\d)\b", path.read_text(encoding="utf-8"))
        assert set(ranges) == {(tried[0], tried[-1])}, path.name
