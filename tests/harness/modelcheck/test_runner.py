"""Tests the model check runner end to end, with TLC and a small test specification."""

import json
import re
import shutil
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs
import pytest
from click.testing import CliRunner, Result

from harness.cluster.processes import REPOSITORY
from harness.modelcheck import execute, tlc
from harness.modelcheck.cli import main
from harness.modelcheck.manifest import TIERS, load_suite
from harness.modelcheck.plan import plan, select_share
from harness.modelcheck.tools import TlaError

SPECS = Path(__file__).parent / "specs"
Run = Callable[..., Result]


@pytest.fixture
def specs(tmp_path: Path) -> Path:
    return Path(shutil.copytree(SPECS, tmp_path / "specs"))


@pytest.fixture
def run(specs: Path, tmp_path: Path) -> Run:
    def call(*options: str) -> Result:
        runner = CliRunner(env={"COLUMNS": "180"})
        return runner.invoke(main, ["--spec", str(specs), "--build", str(tmp_path / "build"), *options])

    return call


def change(specs: Path, file: str, old: str, new: str) -> None:
    text = (specs / file).read_text(encoding="utf-8")
    assert text.count(old) == 1, f"{old!r} occurs {text.count(old)} times in {file}"
    (specs / file).write_text(text.replace(old, new), encoding="utf-8")


def parse_runs(result: Result) -> dict[str, dict[str, Any]]:
    return {run["name"]: run for run in json.loads(result.stdout)["runs"]}


@pytest.mark.slow
def test_modules_outside_quick_tier_parse() -> None:
    def modules(*tiers: str) -> set[Path]:
        tasks = plan(load_suite(REPOSITORY / "tla"), tiers=frozenset(tiers))
        return {task.job.directory / f"{task.job.module}.tla" for task in tasks if task.category == "config"}

    for module in sorted(modules(*TIERS) - modules("quick")):
        tlc.check_syntax(module)


@pytest.mark.slow
def test_unknown_name_is_reported_with_line(tmp_path: Path) -> None:
    (tmp_path / "Own.tla").write_text("---- MODULE Own ----\nOne == misspelt\n====\n")
    with pytest.raises(TlaError, match=r"line 2, .*misspelt"):
        tlc.check_syntax(tmp_path / "Own.tla")


@pytest.mark.slow
def test_tlc_error_and_unknown_module_are_reported(run: Run, specs: Path) -> None:
    change(specs, "counter/Counter.tla", "count' = count + 1", "count' = <<1>>[count + 1]")
    explained = run("--explain", "MCCounter")
    assert (explained.exit_code, "MCCounter could not be explained" in explained.output) == (2, True)
    assert ("stops TLC" in " ".join(explained.output.split()), "@!@" in explained.output) == (True, False)
    assert "has no manifest Cuonter.toml" in run("--module", "Counter", "--module", "Cuonter").output


@pytest.mark.slow
def test_run_fails_only_if_results_differ_from_the_manifest(run: Run, specs: Path, tmp_path: Path) -> None:
    # The passing and the failing run share one test, so that the second can reuse cached TLC results.
    result = run("--tier", "all", "-o", "json")
    assert result.exit_code == 0, result.output
    document = json.loads(result.stdout)
    assert document["ok"]
    assert document["mutants"] == {"killed": 3, "total": 3}
    runs = parse_runs(result)
    assert runs["MCCounter"]["states_distinct"] == 8
    assert runs["MCCounter_ReachFull"]["violated"] == "NeverFull"
    assert runs["MCCounter_Live without fairness"]["violated"] == "Returns"
    assert runs["never_starts_over"]["violated"] == "Returns"
    assert runs["MCCounter_Random"]["result"] == "pass"
    assert (tmp_path / "build" / "MCCounter.out").stat().st_size > 0
    assert json.loads((tmp_path / "build" / "results.json").read_text(encoding="utf-8")) == document
    explained = run("--explain", "MCCounter_ReachFull")
    assert explained.exit_code == 0, explained.output
    assert re.search(r"Receive[^├]*count: 2 -> 3", explained.stdout)
    assert "violated: NeverFull" in explained.stdout

    change(specs, "counter/Counter.toml", "distinct = 8\ngenerated = 9\ndepth = 8", "distinct = 9\ngenerated = 9")
    change(specs, "counter/Counter.toml", 'coverage_exempt = { Overflow = "the limit is never passed" }', "")
    never_full = 'violates = "Bounded"\ncfg = "INVARIANTS NeverFull Bounded"'
    change(specs, "counter/Counter.toml", 'violates = "NeverFull"', never_full)
    change(specs, "counter/Counter.toml", "FairSpec", "Spec")
    change(specs, "counter/Counter.toml", "Limit + 1", "Limit + 0")
    result = run("--tier", "all", "-o", "json")
    assert result.exit_code == 1
    surprises = {name: " ".join(r["surprises"]) for name, r in parse_runs(result).items() if not r["ok"]}
    assert "distinct is 8, but the manifest says 9" in surprises["MCCounter"]
    assert "action Overflow never fired" in surprises["MCCounter"]
    assert "NeverFull is violated instead of Bounded" in surprises["MCCounter_ReachFull"]
    assert "Returns is violated, but was expected to hold" in surprises["MCCounter_Live"]
    assert "Bounded holds, but was expected to be violated" in surprises["no_limit"]
    assert set(surprises) == {"MCCounter", "MCCounter_ReachFull", "MCCounter_Live", "no_limit"}
    assert parse_runs(result)["MCCounter_Live"]["cause"] == "BROKEN GUARANTEE"
    change(specs, "counter/Counter.toml", "coverage = true", "coverage = false")
    assert "STALE COUNT Counter MCCounter: distinct is 8" in run("--only", "MCCounter").output


@pytest.mark.slow
def test_liveness_property_that_holds_without_fairness_is_reported(run: Run, specs: Path) -> None:
    change(specs, "counter/Counter.tla", "Returns == []<>(count = 0)", "Returns == []<>(count <= 3)")
    result = run("--only", "MCCounter_Live*", "-o", "json")
    assert result.exit_code == 1
    surprising = [name for name, r in parse_runs(result).items() if not r["ok"]]
    assert surprising == ["MCCounter_Live without fairness"]


@pytest.mark.slow
def test_deadlock_is_found_when_enabled(run: Run, specs: Path) -> None:
    change(specs, "counter/Counter.tla", "Restart == /\\ count = Limit", "Restart == /\\ FALSE")
    change(specs, "counter/Counter.toml", "coverage = true", "coverage = false")
    change(specs, "counter/MCCounter.cfg", "CHECK_DEADLOCK FALSE", "CHECK_DEADLOCK TRUE")
    change(specs, "counter/Counter.toml", 'coverage_exempt = { Overflow = "the limit is never passed" }', "")
    result = run("--only", "MCCounter", "-o", "json")
    assert result.exit_code == 1
    assert parse_runs(result)["MCCounter"]["violated"] == "Deadlock"


@pytest.mark.slow
def test_parse_error_fails_the_run(run: Run, specs: Path) -> None:
    change(specs, "counter/Counter.tla", "Bounded == count <= 3", "Bounded == count <= Undefined")
    result = run("--only", "MCCounter", "-o", "json")
    assert result.exit_code == 1
    assert parse_runs(result)["MCCounter"]["result"] == "error"


@pytest.mark.slow
def test_an_unfinished_run_is_inconclusive(run: Run, specs: Path) -> None:
    change(specs, "counter/Counter.tla", "Init == sent", "Init == (\\A n \\in 1..2000000000 : n > 0) /\\ sent")
    change(specs, "counter/Counter.toml", "depth = 8\n", "depth = 8\ntimeout_s = 1\n")
    result = run("--only", "MCCounter")
    assert result.exit_code == 1
    assert "runs: 1, surprises: 0, not finished: 1" in result.stdout
    assert "NOT FINISHED: Counter MCCounter (timed out after 1 s). Run again" in result.stdout


@pytest.mark.slow
def test_completed_run_is_cached_until_spec_changes(run: Run, specs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def uses_cache() -> bool:
        result = run("--only", "MCCounter")
        assert result.exit_code == 0, result.output
        return "1 of them cached from earlier runs" in result.stdout

    with monkeypatch.context() as patched:
        patched.setattr(execute, "run_tlc", lambda *given: attrs.evolve(tlc.run_tlc(*given), exit_code=143))
        assert run("--only", "MCCounter").exit_code == 1
    assert not uses_cache()
    assert uses_cache()
    change(specs, "counter/Counter.tla", "NeverFull == count # 3", "NeverFull == count # 2")
    assert not uses_cache()


@pytest.mark.slow
@pytest.mark.parametrize("step", ["_prepare", "_wait"])
def test_edit_during_run_invalidates_cache(step: str, run: Run, specs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    original = getattr(tlc, step)

    def after_an_edit(*given: Any) -> Any:
        change(specs, "counter/Counter.tla", "Bounded == count <= 3", "Bounded == count <= 2")
        return original(*given)

    with monkeypatch.context() as patched:
        patched.setattr(tlc, step, after_an_edit)
        assert run("--only", "MCCounter").exit_code == 0
    assert run("--only", "MCCounter").exit_code == 1


@pytest.mark.slow
def test_lint_error_prevents_model_checking(run: Run, specs: Path, tmp_path: Path) -> None:
    change(specs, "counter/Counter.tla", "Send == /\\ wire = 0", "Send == /\\ wire = 0 /\\ count < 3")
    result = run()
    assert result.exit_code == 2
    assert "action Send of server mentions count, which belongs to host" in result.stderr
    assert not (tmp_path / "build").exists()


@pytest.mark.slow
def test_state_counts_in_manifest_are_updated_only_on_request(run: Run, specs: Path) -> None:
    change(specs, "counter/Counter.toml", "distinct = 8\ngenerated = 9\ndepth = 8\n", "")
    change(specs, "counter/Counter.toml", 'name = "MCCounter"', "name='MCCounter'")
    manifest = specs / "counter" / "Counter.toml"
    before = manifest.read_text(encoding="utf-8")
    result = run("--only", "MCCounter")
    assert result.exit_code == 1
    assert "the manifest has no count of distinct states (found 8" in result.stdout
    assert manifest.read_text(encoding="utf-8") == before
    result = run("--only", "MCCounter", "--update-counts", "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["ok"]) == (0, True)
    assert "distinct = 8\ngenerated = 9\n" in manifest.read_text(encoding="utf-8")
    assert run("--only", "MCCounter").exit_code == 0


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('find = "count < Limit"', 'find = "count <= Limit"', "occurs 0 times, must be once"),
        ('find = "count < Limit"', 'find = "Limit"', "Counter.tla: the text to find occurs 4 times"),
        ('replace = "count < Limit + 1"', 'replace = "count < Limit"', "find and replace are the same"),
        ('killed_by = "Bounded"', 'killed_by = "Steady"', "MCCounter does not check 'Steady'"),
    ],
)
def test_a_mutant_that_does_not_apply_is_an_error(run: Run, specs: Path, old: str, new: str, message: str) -> None:
    change(specs, "counter/Counter.toml", old, new)
    result = run("--only", "no_limit")
    assert result.exit_code == 2
    assert message in result.stderr
    assert "no_limit" in result.stderr


def test_every_share_has_the_models_that_must_pass_and_each_other_run_is_in_one() -> None:
    tasks = plan(load_suite(SPECS), tiers=frozenset(TIERS))
    runs = Counter(task.name for number in (1, 2, 3) for task in select_share(tasks, number, 3))
    assert runs == {task.name: 1 for task in tasks} | {"MCCounter": 3, "MCCounter_Live": 3, "MCCounter_Random": 3}


@pytest.mark.parametrize("share", ["0/8", "9/8", "3", "a/b"])
def test_a_share_that_does_not_exist_is_an_error(run: Run, share: str) -> None:
    result = run("--share", share)
    assert (result.exit_code, "is not a share" in result.stderr) == (2, True)


def test_a_glob_that_matches_nothing_is_an_error(run: Run) -> None:
    result = run("--only", "Nothing*", "--only", "MCCounter")
    assert result.exit_code == 2
    assert "matches 'Nothing*'" in result.stderr


@pytest.mark.slow
def test_outdated_mutant_does_not_prevent_checking_other_models(run: Run, specs: Path) -> None:
    change(specs, "counter/Counter.tla", "count < Limit", "Limit > count")
    result = run("--only", "MCCounter", "--only", "no_limit", "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["ok"], parse_runs(result)["MCCounter"]["ok"]) == (
        1,
        False,
        True,
    )
    assert "NOT RUN" in result.stderr


@pytest.mark.parametrize(
    ("file", "old"), [("MCCounter.cfg", "CHECK_DEADLOCK FALSE"), ("Counter.toml", "INVARIANT Bounded")]
)
def test_misspelled_constant_prevents_model_checking(run: Run, specs: Path, file: str, old: str) -> None:
    change(specs, f"counter/{file}", old, f"{old} CONSTANT Limits = 4")
    result = run()
    assert (result.exit_code, "TLC ignores Limits" in result.stderr) == (2, True)


@pytest.mark.slow
def test_explain_works_without_manifest(run: Run, specs: Path) -> None:
    own = specs / "own" / "My_Own.tla"
    own.parent.mkdir()
    for name in ("Counter.tla", "Unused.tla"):  # a copy of tla/handoff has such a dangling symlink
        own.with_name(name).symlink_to(f"../{name}")
    own.write_text("---- MODULE My_Own ----\nEXTENDS MCCounter\nStays == <>[](count = 3)\n====\n")
    assert "My_Own.cfg" in run("--explain", str(own)).stderr
    own.with_suffix(".cfg").write_text("SPECIFICATION FairSpec CONSTANT Limit = 3 PROPERTY Stays")
    result = run("--explain", str(own))
    assert result.exit_code == 0, result.output
    assert re.search(r"│ 1 +│ Initial predicate", result.stdout)
    assert "back to state 1\nviolated: Stays" in result.stdout
