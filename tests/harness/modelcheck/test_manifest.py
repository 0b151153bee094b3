"""Tests that manifest errors name the file, entry and field in one line."""

import re
import shutil
from pathlib import Path

import pytest

from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.counts import update_counts
from harness.modelcheck.manifest import load_suite
from harness.modelcheck.plan import plan
from harness.modelcheck.tools import TlaError

SPECS = Path(__file__).parent / "specs"
TLA = Path(__file__).parents[3] / "tla"


def load_changed(tmp_path: Path, file: str, old: str, new: str) -> None:
    directory = Path(shutil.copytree(SPECS, tmp_path / "specs"))
    text = (directory / file).read_text(encoding="utf-8")
    assert old in text
    (directory / file).write_text(text.replace(old, new, 1), encoding="utf-8")
    load_suite(directory)


def test_fixture_manifest_is_valid() -> None:
    suite = load_suite(SPECS)
    assert [config.name for config in suite.configs] == [
        "MCCounter",
        "MCCounter_ReachFull",
        "MCCounter_Live",
        "MCCounter_Random",
    ]
    assert {mutant.module for mutant in suite.mutants} == {"Counter"}
    assert update_counts(suite, []) == []


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('tier = "quick"', 'tier = "fast"', "tier is 'fast', but must be one of quick, full, simulation"),
        ('kind = "safety"', 'kind = "safe"', "kind is 'safe'"),
        ('why = "every count is reached"', 'why = ""', "bounds and why"),
        ('tier = "quick"\n', "", "field 'tier' is missing"),
        ("depth = 8", "deepness = 8", "unknown field 'deepness'"),
        ('name = "MCCounter"', 'name = "MCConter"', "MCConter.tla"),
        ('kind = "safety"', 'kind = "reachability"', "violates must be given exactly when"),
        ('"Agree", "Steps"', '"Agrees"', "'Agrees' is not among the invariants and properties that it checks"),
        ('name = "MCCounter_ReachFull"', 'name = "MCCounter"', "config 'MCCounter' is also in"),
        ('Overflow = "the limit is never passed"', 'Overflow = ""', "coverage_exempt.Overflow needs a reason"),
        ("simulate = { num = 20, depth = 30, seed = 1 }", "", "simulate must be given exactly when"),
        ('kind = "safety"', 'kind = "safety"\ncfg = "VIEW"', "cfg is only for variants"),
        ('cfg = "INVARIANT Bounded"', 'cfg = "Bounded"', "begins with 'Bounded' instead of a keyword"),
        ('cfg = "INVARIANT Bounded"', 'cfg = "CONSTANT Limit 3"', "'Limit 3' has no value"),
        ("[[config]]", "[[configs]]", "unknown table 'configs'"),
        ("[[config]]", "[[config]", "line 1"),
    ],
)
def test_bad_entries_are_reported(tmp_path: Path, old: str, new: str, message: str) -> None:
    with pytest.raises(TlaError, match=r"Counter\.toml") as caught:
        load_changed(tmp_path, "counter/Counter.toml", old, new)
    assert message in str(caught.value)


@pytest.mark.parametrize("line", ["SYMMETRY Symmetry", "VIEW View", "CONSTRAINT Small", "ACTION_CONSTRAINT Small"])
def test_liveness_with_a_reduced_state_space_is_rejected(tmp_path: Path, line: str) -> None:
    with pytest.raises(TlaError, match="makes liveness checking unsound"):
        load_changed(tmp_path, "counter/Counter.toml", "PROPERTY Returns", f"{line}\nPROPERTY Returns")


def test_a_config_that_checks_nothing_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(TlaError, match="checks nothing"):
        load_changed(tmp_path, "counter/Counter.toml", "INVARIANT Bounded", "INVARIANT")


def test_expected_temporal_violation_needs_own_config(tmp_path: Path) -> None:
    violates, changed = 'violates = "NeverFull"', 'violates = "Returns"\ncfg = "PROPERTIES Steps Returns"'
    with pytest.raises(TlaError, match="must check no other property"):
        load_changed(tmp_path, "counter/Counter.toml", violates, changed)


def test_a_cfg_in_no_manifest_is_rejected(tmp_path: Path) -> None:
    directory = Path(shutil.copytree(SPECS, tmp_path / "specs"))
    (directory / "counter" / "MCForgotten.cfg").write_text("SPECIFICATION Spec\n", encoding="utf-8")
    with pytest.raises(TlaError, match=r"MCForgotten\.cfg is in no manifest"):
        load_suite(directory)


def test_counterexample_files_match_the_manifests() -> None:
    # To update a file, run `python -m harness.modelcheck --cfg NAME`.
    configs = [each for each in load_suite(TLA).configs if each.kind == "counterexample"]
    expected = {each.source.with_name(f"{each.name}.cfg"): each.read().render_file() for each in configs}
    assert {path: path.read_text(encoding="utf-8") for path in TLA.rglob("*_*.cfg")} == expected
    for each in configs:
        written, registered = parse_cfg(each.read().render_file()), each.read()
        assert (written.render().split(), written.deadlock) == (registered.render().split(), registered.deadlock)


def test_counterexamples_in_readmes_have_files() -> None:
    readmes = [TLA.with_name("README.md"), *TLA.rglob("README.md")]
    named = {name for path in readmes for name in re.findall(r"\w+_Bad[A-Z]\w*", path.read_text(encoding="utf-8"))}
    assert set() < named <= {path.stem for path in TLA.rglob("*.cfg")}


def test_every_cfg_sets_check_deadlock() -> None:
    """By default, TLC reports a deadlock where a bounded model runs out of steps. An editor passes no options."""
    configs = {path: parse_cfg(path.read_text(encoding="utf-8")) for path in TLA.rglob("*.cfg")}
    assert [path for path, config in configs.items() if not config.has("CHECK_DEADLOCK")] == []


def test_every_property_can_fail() -> None:
    """Each safety property must be violated by some mutant of the specification, to show that it is not vacuous."""
    suite = load_suite(TLA)
    broken = {(mutant.source.parent, mutant.killed_by) for mutant in suite.mutants}
    for config in suite.configs:
        idle = {each for each in config.properties if (config.source.parent, each) not in broken}
        # Liveness configs rely on their run without fairness instead.
        assert config.violates or config.kind == "liveness" or not idle, (
            f"{config.name}: nothing can break {sorted(idle)}"
        )


def test_project_manifests_load_and_their_mutants_apply() -> None:
    suite = load_suite(TLA)
    tasks = plan(suite, tiers=frozenset({"quick", "full", "simulation"}))
    assert len(tasks) >= len(suite.configs) + len(suite.mutants)


def test_properties_are_also_checked_without_tlc_view() -> None:
    checked: dict[bool, set[tuple[str, str]]] = {True: set(), False: set()}
    for config in load_suite(TLA).configs:
        if not config.violates and config.simulate is None:
            checked[bool(config.read().names("VIEW"))] |= {(config.module, name) for name in config.properties}
    assert checked[True] - checked[False] == set()


@pytest.mark.slow
def test_each_module_can_be_checked_alone() -> None:
    for manifest in TLA.rglob("*.toml"):
        suite = load_suite(TLA, [manifest.stem])
        assert all(suite.config(mutant.config) for mutant in suite.mutants)
