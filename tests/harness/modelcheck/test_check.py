"""Tests that tla/check checks exactly the requested model, or fails."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness.modelcheck.manifest import load_suite
from harness.modelcheck.tools import find_tools

CHECK = Path(__file__).parents[3] / "tla" / "check"
MANUAL = CHECK.parents[1] / "harness" / "modelcheck" / "README.md"


def check(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([CHECK, *arguments], cwd=directory, capture_output=True, text=True, check=False)


def explain(model: Path) -> str:
    """Run `--explain` on a model, and return its standard error."""
    command = [sys.executable, "-m", "harness.modelcheck", "--explain", str(model)]
    return subprocess.run(command, cwd=CHECK.parents[1], capture_output=True, text=True, check=False).stderr


def write_model(path: Path, definitions: str, config: str) -> None:
    path.with_suffix(".tla").write_text(f"---- MODULE {path.name} ----\nVARIABLE x\n{definitions}\n====\n")
    path.with_suffix(".cfg").write_text(f"{config}\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ("copy/Placement", "there is no file"),
        ("Placement.cfg", "/Placement.tla"),
        ("Placement -coverage 1", "no options, but got: Placement -coverage 1"),
        ("-workers 2 Placement", "no options"),
        ("-deadlock", "no options"),
        ("Placement_small", "Placement_Small"),
    ],
)
def test_invalid_arguments_fail_instead_of_checking_another_model(
    tmp_path: Path, arguments: str, complaint: str
) -> None:
    done = check(tmp_path, *arguments.split())
    assert (done.returncode, done.stdout) == (2, "")
    assert complaint in done.stderr


@pytest.mark.slow
def test_the_plain_command_in_the_readme_works(tmp_path: Path) -> None:
    command = re.findall(r"```\n(java .*?)```", MANUAL.read_text(), re.DOTALL)[0]
    for name in ("tla", ".venv"):
        (tmp_path / name).symlink_to(CHECK.parents[1] / name)
    command = command.replace("java", shlex.quote(str(find_tools().java)), 1)
    done = subprocess.run(["bash", "-c", command], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "Invariant SingleActivation is violated" in done.stdout


@pytest.mark.slow
def test_check_in_a_copied_spec_fails_instead_of_using_the_original(tmp_path: Path) -> None:
    copy = shutil.copytree(CHECK.parent, tmp_path / "copy")
    cases = {"Placement_Small": "", "MCLeases": "", "MCLeases_Renewed": "leases", "Leases": "leases"}
    runs = [check(copy / directory, name) for name, directory in cases.items()]
    runs.append(subprocess.run([copy / "check"], cwd=tmp_path, capture_output=True, text=True, check=False))
    copy = copy.rename(tmp_path / "tla")
    runs.append(subprocess.run([copy / "check"], cwd=tmp_path, capture_output=True, text=True, check=False))
    runs.append(check(tmp_path, "MCLeases"))
    assert [(done.returncode, "--spec COPY" in done.stderr) for done in runs] == [(2, True)] * len(runs)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("CHECK_DEADLOCK FALSE INVARIANT Zero", "Invariant Zero is violated"),
        ("CHECK_DEADLOCK TRUE \\* not CHECK_DEADLOCK FALSE\n(* nor\nCHECK_DEADLOCK FALSE\n*)", "Deadlock reached"),
    ],
)
@pytest.mark.slow
def test_check_deadlock_line_is_parsed(tmp_path: Path, line: str, message: str) -> None:
    write_model(
        tmp_path / "Own", "Init == x = 0\nNext == x = 0 /\\ x' = 1\nZero == x = 0", f"INIT Init NEXT Next\n{line}"
    )
    output = check(tmp_path, "Own.tla").stdout
    assert message in output
    assert output.endswith(f"--explain {tmp_path}/Own.tla\n")


@pytest.mark.slow
def test_the_summary_explains_the_result(tmp_path: Path) -> None:
    write_model(tmp_path / "SIMOwn", "Init == x = TRUE\nNext == x' = ~x", "INIT Init NEXT Next")
    assert "at most 100 steps, not in all states" in check(tmp_path, "SIMOwn.tla").stdout
    write_model(tmp_path / "SIMNone", "Init == x = FALSE\nNext == x' = ~x\nC == x", "INIT Init NEXT Next CONSTRAINT C")
    assert "Nothing was checked" in check(tmp_path, "SIMNone.tla").stderr
    assert "on purpose" in check(tmp_path, "MCExclusiveTurns_ReachTurnOutlivesGrant").stdout


@pytest.mark.slow
def test_the_output_adds_what_tlc_omits(tmp_path: Path) -> None:
    model = "Spec == x = TRUE /\\ [][x' = ~x]_x /\\ WF_x(x' = ~x)\nC == x\nP == <>[]~x"
    write_model(tmp_path / "SIMPLE", model, "SPECIFICATION Spec CONSTRAINT C PROPERTY P CHECK_DEADLOCK FALSE")
    message = check(tmp_path, "SIMPLE.tla").stdout
    assert ("bound the model by guards" in message, "random behaviours" in message) == (True, False)
    assert "CHECK_DEADLOCK FALSE" in message
    model = "INSTANCE TLC\nInit == x = TRUE\nNext == Assert(x, 0) /\\ x' = ~x"
    write_model(tmp_path / "Own", model, "INIT Init NEXT Next")
    assert "make its condition an INVARIANT" in check(tmp_path, "Own.tla").stdout
    assert "make its condition an INVARIANT" in explain(tmp_path / "Own.tla")


@pytest.mark.slow
def test_config_error_has_original_line_number(tmp_path: Path) -> None:
    config = "(* one\ntwo *) CHECK_DEADLOCK\nFALSE INIT Init NEXT Next \\* three\nINVARIANTT Init"
    write_model(tmp_path / "Own", "Init == x = 0\nNext == x' = x", config)
    assert "configuration file at line 4" in check(tmp_path, "Own.tla").stdout


@pytest.mark.slow
def test_stale_pluscal_translation_fails(tmp_path: Path) -> None:
    algorithm = "(* --algorithm Own\nvariables x = 0;\nbegin A: x := 1;\nend algorithm; *)"
    begin, end = f"\\* BEGIN TRANSLATION PCal-{'0' * 32}", f"\\* END TRANSLATION TLA-{'0' * 32}"
    write_model(tmp_path / "Own", f"{algorithm}\n{begin}\nInit == x = 0\nNext == x' = x\n{end}", "INIT Init NEXT Next")
    done = check(tmp_path, "Own.tla")
    assert (done.returncode, "differs from its translation" in done.stderr) == (1, True)
    assert done.stderr.endswith(f"pcal.trans -nocfg {tmp_path}/Own.tla\n")
    assert "differs from its translation" in explain(tmp_path / "Own.tla")


@pytest.mark.slow
def test_temporal_properties_use_one_worker(tmp_path: Path) -> None:
    write_model(
        tmp_path / "Own", "Init == x = TRUE\nNext == x' = ~x\nEnds == <>[]x", "INIT Init NEXT Next PROPERTY Ends"
    )
    assert "with 1 worker" in check(tmp_path, "Own.tla").stdout


@pytest.mark.slow
@pytest.mark.parametrize("config", ["INIT Empty", "INIT Init CONSTRAINT Empty"])
def test_a_model_without_a_state_does_not_pass(tmp_path: Path, config: str) -> None:
    write_model(tmp_path / "Own", "Init == x = 0\nEmpty == x \\in {}\nNext == x' = x", f"{config} NEXT Next")
    done = check(tmp_path, "Own.tla")
    assert (done.returncode, "has no initial state" in done.stderr) == (1, True)


@pytest.mark.slow
def test_a_model_with_a_misspelled_constant_does_not_pass(tmp_path: Path) -> None:
    write_model(
        tmp_path / "Own", "Wait == 1\nInit == x = Wait\nNext == x' = x", "INIT Init NEXT Next CONSTANT wait = 0"
    )
    done = check(tmp_path, "Own.tla")
    assert (done.returncode, "TLC ignores wait" in done.stderr) == (1, True)


@pytest.mark.slow
def test_shipped_model_passes_without_warnings() -> None:
    done = check(CHECK.parents[1], "Connection")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_model_with_tlc_view_gets_advice_to_recheck_without_it(tmp_path: Path) -> None:
    write_model(tmp_path / "MCLeases", "Init == x = 0\nNext == x' = x\nView == x", "INIT Init NEXT Next VIEW View")
    assert check(tmp_path, "MCLeases.tla").stdout.endswith("--spec COPY --tier all --only MCLeases_WithoutView\n")


@pytest.mark.slow
def test_all_tools_reject_model_with_missing_action(tmp_path: Path) -> None:
    root = CHECK.parents[1]
    for directory in ("tla", "harness"):
        shutil.copytree(root / directory, tmp_path / directory)
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "harness" / "setup.sh").write_text("#!/bin/sh\n")  # it would install into the .venv of these tests
    leases = tmp_path / "tla" / "leases" / "Leases.tla"
    added = "\n\\* @actor: environment\nIdle == UNCHANGED vars\n\nNext ==\n    \\/ Idle"
    leases.write_text(leases.read_text().replace("\nNext ==", added))
    python = ".venv/bin/python -m harness"
    for command in ("tla/check MCLeases_Renewed", f"{python}.proof.theorems", f"{python}.modelcheck"):
        done = subprocess.run(command.split(), cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode
        assert "action Idle is not in" in done.stderr


@pytest.mark.slow
def test_the_readmes_model_of_three_hosts_passes(tmp_path: Path) -> None:
    readme = MANUAL.read_text()
    for name, text in re.findall(r"`(Three\.\w+)`:\n\n```\n(.*?)```", readme, re.DOTALL):
        (tmp_path / name).write_text(text)
    done = check(tmp_path, "Three.tla")
    assert (done.returncode, done.stderr) == (0, "")


def test_list_shows_every_module(tmp_path: Path) -> None:
    output, suite = check(tmp_path, "list").stdout, load_suite(CHECK.parent)
    models = re.findall(r"^\w+ +tla/check (\w+) +\d+ s\n    .+\?$", output, re.MULTILINE)
    manifests = {each.source for each in suite.configs if each.kind != "simulation"}
    assert {suite.config(name).source for name in models} == manifests
    assert max(map(len, output.splitlines())) <= 80


@pytest.mark.slow
def test_tutorial_edits_produce_the_documented_violations(tmp_path: Path) -> None:
    tutorial = (CHECK.parents[1] / "spec" / "guide" / "model-checking.md").read_text()
    copy = re.findall(r"```sh\n(mkdir.*?)```", tutorial, re.DOTALL)[0]
    exercises = re.findall(r"\$ (sed .*)\n\$ (.*)\n\.\.\.\n(Result: .*)\nSteps: ([^.]*)", tutorial)
    assert len(exercises) == 3
    for edit, command, result, steps in exercises:
        script = f"{copy}{edit}\n{command}".replace(".build", str(tmp_path))
        done = subprocess.run(
            ["bash", "-ec", script], cwd=CHECK.parents[1], capture_output=True, text=True, check=False
        )
        (found,) = re.findall(f"{result}\nSteps: ([^.]*)", done.stdout)
        # With several workers, TLC may reorder the steps or add some.
        assert set(re.findall(r"\w+", steps)) <= set(re.findall(r"\w+", found))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edit", "one_owner", "details"),
    [
        (("handoff/MCTwoMoves.cfg", "{a, b, c}", "{a, b}"), "valid", "see tla/Placement.cfg 1388 states"),
        (
            ("handoff/MoveRule.tla", r"earlier \cup last", "IF earlier = {} THEN last ELSE earlier"),
            "invalid",
            "See .build/check/MCTwoMoves.out",
        ),
    ],
)
def test_check_script_reflects_spec_edits_without_needing_python(
    tmp_path: Path, edit: tuple[str, str, str], one_owner: str, details: str
) -> None:
    tla, tools = shutil.copytree(CHECK.parent, tmp_path / "tla", symlinks=True), find_tools()
    (tmp_path / "harness").mkdir()
    for name, old, new in (
        ("membership/ReplicatedLog.tla", "Quorum(Holders(r, k))", "TRUE"),
        ("handoff/LIVEExclusiveHandoff.cfg", "MaxCrashes = 0", "MaxCrashes = 3"),
        ("Placement.cfg", "{a, b, c}", "{a, b}"),
        edit,
    ):
        (tla / name).write_text((tla / name).read_text().replace(old, new))
    environment = os.environ | {"TLA2TOOLS_JAR": str(tools.jar), "JAVA_HOME": str(tools.java.parents[1])}
    done = subprocess.run([tla / "check"], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode != 0, done.stderr) == (True, "")
    assert re.findall(r"^  (\w+)", done.stdout, re.MULTILINE) == ["invalid", "error", one_owner]
    for text in ("DurableMembership is violated", "Add Incarnations", details):
        assert text in " ".join(done.stdout.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "constants", "advice"),
    [
        ("MCMembership", 'Hosts = {"h1", "h2"}', "add b1 to Commands"),
        ("MCRaftMembership", 'Hosts = {"h1", "h2"}', "add b1 to Commands"),
        ("MCRaftMembership", 'Reads = {"d"}', "Raise MaxLog"),
        ("MCFailover", "MaxTerm = 3", "Raise MaxLog"),
        ("MCExclusiveHandoff", "MaxEpoch = 2", "Set HearEpochs"),
        ("MCExclusiveHandoff", "MaxLosses = 2", "any number of losses"),
        ("MCLeases", "Replicas = {1, 2, 3}", "Raise MaxEpoch"),
        ("MCUpstreamBarrier", "Hosts = {1, 2, 3}", "Raise MaxTotal"),
        ("MCBarrierDissemination", "Hosts = {1, 2, 3}", "Raise MaxTotal"),
        ("MCEventualDissemination", "Hosts = {1, 2, 3}", "Raise MaxVersion"),
        ("LIVEEventualDissemination", "MaxVersion = 3", "Raise Budget"),
        ("MCReplicaReplacement", "Survivors = {a, b, c, d}", "to Standing"),
        ("StoreOwners", "Failovers = 2", "Raise Takings"),
        ("ClusterIdentity", "Backends = {1, 2, 3, 4, 5}", "Add it to Configured"),
        ("LongerLeases", "Replicas = {1, 2, 4}", "without gaps"),
    ],
)
def test_invalid_model_constants_are_rejected_with_advice(
    tmp_path: Path, model: str, constants: str, advice: str
) -> None:
    config = load_suite(CHECK.parent).config(model).read().override(f"CONSTANTS {constants}")
    (tmp_path / "Own.tla").write_text(f"---- MODULE Own ----\nEXTENDS {model}\n====\n")
    (tmp_path / "Own.cfg").write_text(config.render_file())
    done = check(tmp_path, "Own.tla")
    assert done.returncode != 0
    assert advice in " ".join(done.stdout.partition("the constants fail an ASSUME")[2].split())
