"""Tests that each seeded bug still fits the source, and how edits are applied."""

import re
from pathlib import Path

import pytest

import callboard
from callboard.core.hosts import connection, leases
from callboard.core.hosts.host import SentRenewals
from callboard.host.common.errors import NotOwnerError
from harness.seeded_bugs import BUGS, inject_bug
from harness.seeded_bugs.edits import Edit, EditError, apply_edits
from harness.seeded_bugs.registry import load_bugs


def test_every_edit_fits_the_source() -> None:
    problems = []
    for bug in BUGS.values():
        try:
            with inject_bug(bug):
                pass
        except EditError as error:
            problems.append(str(error))
    assert not problems, "\n".join(problems)


def test_edits_use_only_private_attributes_that_exist() -> None:
    """A checker could take an AttributeError for the bug."""
    private = re.compile(r"\.(_[a-z]\w*)")
    source = "".join(path.read_text(encoding="utf-8") for path in Path(callboard.__file__).parent.rglob("*.py"))
    declarations = "".join(file.read_text(encoding="utf-8") for file in {bug.file for bug in BUGS.values()})
    assert set(private.findall(declarations)) - set(re.findall(r"\b_\w+", source)) == set()


def test_edit_reaches_importers_until_it_is_undone() -> None:
    was_stalled, code = vars(connection)["was_stalled"], leases.was_stalled.__code__
    with pytest.MonkeyPatch.context() as patched:
        apply_edits("bug", [Edit("was_stalled", ">=", "<")], patched)
        assert was_stalled(0, 0)
    assert not was_stalled(0, 0)
    assert (was_stalled.__code__, vars(was_stalled), "seeded" in vars(leases)) == (code, {}, False)


@pytest.mark.parametrize(("text", "arguments"), [("super().__init__(text.upper())", ("TEXT",)), ("pass", ("text",))])
def test_edit_can_keep_or_drop_super(text: str, arguments: tuple[str], monkeypatch: pytest.MonkeyPatch) -> None:
    apply_edits("bug", [Edit("NotOwnerError.__init__", "super().__init__(text)", text)], monkeypatch)
    assert NotOwnerError("text").args == arguments


def test_two_bugs_can_edit_one_method(monkeypatch: pytest.MonkeyPatch) -> None:
    apply_edits("one", [Edit("SentRenewals.begin", "self.number  +=\n1", "self.number += 2")], monkeypatch)
    apply_edits("other", [Edit("SentRenewals.begin", None, "now_ms = seeded.setdefault(1, now_ms)")], monkeypatch)
    renewals = SentRenewals()
    renewals.begin(5)
    renewals.begin(6)
    assert renewals.sent_ms == {2: 5, 4: 5}
    assert SentRenewals.begin.__code__.co_qualname == "SentRenewals.begin"


@pytest.mark.parametrize(
    ("edit", "problem"),
    [
        (Edit("was_stalled", "no such text", ""), "once, not 0 times"),
        (Edit("was_stalled", "now_ms", ""), r"once, not \d times"),
        (Edit("was_stalled", None, "return renamed"), "not defined: renamed"),
        (Edit("was_stalled", None, "renamed = 0"), "never read: renamed"),
        (Edit("was_stalled", None, "return ("), "never closed"),
        (Edit("was_stalled", ">=", ">="), "change no code"),
        (Edit("ActorTestCluster.__init__", "seed: int = 0", "seed: int = 1"), "has no effect"),
        (Edit("SentRenewals.renamed", None, "return"), "no such function"),
        (Edit("router:was_stalled", None, "return"), "no such function"),
        (Edit("SentRenewals.begin", None, "super().begin()"), "cannot add"),
    ],
)
def test_edit_that_does_not_fit_names_its_bug(edit: Edit, problem: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(EditError, match=f"seeded bug my_bug .*{problem}"):
        apply_edits("my_bug", [edit], monkeypatch)


@pytest.mark.parametrize("rest", ["edits = []", 'edits = [["f"]]', 'edits = [["f", "pass"]]\nbraeks = []'])
def test_malformed_declaration_is_refused(rest: str, tmp_path: Path) -> None:
    (file := tmp_path / "part.toml").write_text(f'[my_bug]\nwhat = "A bug"\n{rest}\n')
    with pytest.raises(ValueError, match=r"part\.toml: my_bug"):
        list(load_bugs(file))
