"""Tests that tla/check checks exactly the requested model, or fails."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from attrs import evolve

from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.graph import build_state_graph
from harness.modelcheck.manifest import load_suite
from harness.modelcheck.tlc import Job, archive_path, find_violated, run_once
from harness.modelcheck.tools import TlaError, find_tools
from tests.support.tla_check import CHECK, check, write_model

MANUAL = CHECK.parents[1] / "harness" / "modelcheck" / "README.md"


def explain(model: Path) -> str:
    """Run `--explain` on a model, and return its standard error."""
    command = [sys.executable, "-m", "harness.modelcheck", "--explain", str(model)]
    return subprocess.run(command, cwd=CHECK.parents[1], capture_output=True, text=True, check=False).stderr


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
def test_the_plain_command_in_the_readme_works_with_any_tlc(tmp_path: Path) -> None:
    command = re.findall(r"```\n(java .*?)```", MANUAL.read_text(), re.DOTALL)[0]
    tools = find_tools()
    shutil.copytree(CHECK.parent / "upstream", tmp_path / "tla" / "upstream")
    (tmp_path / "tla2tools.jar").symlink_to(tools.jar)
    if "TLA2TOOLS_JAR" not in os.environ:  # the pinned TLC rejects the keyword
        for config in tmp_path.glob("tla/upstream/*.cfg"):
            config.write_text(config.read_text().replace("CHECK_DEADLOCK FALSE", ""))
        command = command.replace("tlc2.TLC", "tlc2.TLC -deadlock")
    command = command.replace("java", shlex.quote(str(tools.java)), 1)
    done = subprocess.run(["bash", "-c", command], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "Invariant SingleActivation is violated" in done.stdout


@pytest.mark.slow
def test_a_counterexample_names_its_steps_and_leaves_no_files_with_any_tlc(tmp_path: Path) -> None:
    actions = "MCSet(n) == x = 0 /\\ x' = n\nlower(n) == x = n /\\ x' = 2"
    model = f"Init == x = 0\n{actions}\nNext == \\E n \\in {{1}} : MCSet(n) \\/ lower(n)\nSmall == x # 2"
    write_model(tmp_path / "Own", model, "INIT Init NEXT Next INVARIANT Small")
    assert "\nSteps: Set(1), lower(1).\n" in check(tmp_path, "Own.tla").stdout
    assert sorted(path.name for path in tmp_path.iterdir()) == ["Own.cfg", "Own.tla"]

    job = Job("own", tmp_path, "Own", "INIT Init NEXT Next")
    graph = build_state_graph(job)
    assert [(edge.action, graph.states[edge.target]) for edge in graph.edges] == [
        ("MCSet", {"x": 1}),
        ("lower", {"x": 2}),
    ]
    trace = run_once(evolve(job, cfg_text=f"{job.cfg_text} INVARIANT Small")).output.trace
    assert [state.action for state in trace[1:]] == ["MCSet", "lower"]


def test_steps_with_arguments_are_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pinned TLC prints no arguments, so a script prints a trace in the format of a current one."""
    place = "line 4, col 13 to line 4, col 27 of module Own"
    steps = ["MCSet(1)", "lower(<<a, (1 :> 2)>>)", "Tick"]
    trace = "".join(f"State {number}: <{step} {place}>\n" for number, step in enumerate(steps, 2))
    java = tmp_path / "bin" / "java"
    java.parent.mkdir()
    java.write_text(f"#!/bin/sh\necho '{trace}'\nexit 12\n")
    java.chmod(0o755)
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    write_model(tmp_path / "Own", "", "")
    assert "Steps: Set(1), lower(<<a, (1 :> 2)>>), Tick.\n" in check(tmp_path, "Own.tla").stdout


@pytest.mark.slow
def test_running_out_of_memory_ends_the_check_with_any_tlc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = "INSTANCE Naturals\nInit == x = {}\nNext == x' = {<<n, n>> : n \\in 1..900000}"
    write_model(tmp_path / "Own", model, "INIT Init NEXT Next")
    monkeypatch.setenv("JAVA_TOOL_OPTIONS", "-Xmx32m")
    done = check(tmp_path, "Own.tla")
    assert done.returncode != 0
    assert "Result: Java ran out of memory" in done.stdout

    config = "INIT Init NEXT Next"
    with pytest.raises(TlaError, match="ran out of memory"):
        find_violated(run_once(Job("own", tmp_path, "Own", config, heap_mb=32)), parse_cfg(config))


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
def test_a_search_that_stops_early_does_not_pass(tmp_path: Path) -> None:
    definitions = """INSTANCE TLC
INSTANCE Naturals
Spec == x = 0 /\\ [][x' = x + 1]_x
Limit == TLCSet("exit", x = 2)
Small == x < 1000000"""
    write_model(tmp_path / "Own", definitions, "SPECIFICATION Spec CONSTRAINT Limit INVARIANT Small")
    done = check(tmp_path, "Own.tla")
    assert (done.returncode, "The search is incomplete" in done.stderr) == (1, True)


@pytest.mark.slow
def test_a_model_with_a_misspelled_constant_does_not_pass(tmp_path: Path) -> None:
    write_model(
        tmp_path / "Own", "Wait == 1\nInit == x = Wait\nNext == x' = x", "INIT Init NEXT Next CONSTANT wait = 0"
    )
    done = check(tmp_path, "Own.tla")
    assert (done.returncode, "TLC ignores wait" in done.stderr) == (1, True)


@pytest.mark.slow
def test_actions_that_never_ran_are_named(tmp_path: Path) -> None:
    model = r"""Init == x = {0}
Grow == x = {0} /\ x' = {0, 1}
Dead(n) == x = {} /\ x' = {n}
Take(m) == m = 1 /\ x' = {0}
Drop(m) == /\ m = 2
           /\ x' = {}
Next == \/ Grow \/ \E n \in {1, 2} : Dead(n)
        \/ \E m \in x : Take(m) \/ Drop(m)
        \/ x = {5} /\ x' = x"""
    write_model(tmp_path / "Placement", model, "INIT Init NEXT Next")  # only the name is that of a headline model
    done = check(tmp_path, "Placement.tla")
    assert done.returncode == 0
    assert done.stdout.endswith("\nThese actions never ran: Dead, Drop, the part of Next at line 11.\n")
    assert "coverage" not in done.stdout


@pytest.mark.slow
def test_a_copy_in_which_no_host_serves_does_not_pass(tmp_path: Path) -> None:
    text = (CHECK.parent / "Placement.tla").read_text()
    (tmp_path / "Placement.tla").write_text(text.replace("![h] = t.move]", "![h] = 0]"))
    shutil.copy(CHECK.parent / "Placement.cfg", tmp_path)
    done = check(tmp_path, "Placement.tla")
    assert (done.returncode, "This was checked" in done.stdout) == (4, False)
    assert "Result: The pass is vacuous: no state violates NeverTakenOver" in done.stdout
    assert done.stdout.endswith("These actions never ran: Stop.\n")


def test_each_headline_model_has_a_situation_to_reach() -> None:
    (headline,) = re.findall(r"^headline=\((.*)\)", CHECK.read_text(), re.MULTILINE)
    configs = load_suite(CHECK.parent).configs
    for name in re.findall(r"\w+", headline):
        (variant,) = (each for each in configs if each.name.startswith(f"{name}_Reach"))
        assert (variant.kind, variant.cfg) == ("reachability", "")


@pytest.mark.slow
def test_a_counterexample_of_messages_names_the_annotated_actions(tmp_path: Path) -> None:
    source = CHECK.parent / "stores" / "DurableMessages.tla"
    (tmp_path / source.name).write_text(source.read_text().replace("m <= other", "m <= other + 1"))
    shutil.copy(source.with_suffix(".cfg"), tmp_path)
    steps = check(tmp_path, source.name).stdout.partition("\nSteps:")[2]
    assert {"StoreSend", "Call", "Run", "StoreRun"} <= set(re.findall(r"\w+", steps))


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
    tools = (f"{python}.{each} --module Leases" for each in ("proof.theorems", "modelcheck"))
    for command in ("tla/check MCLeases_Renewed", *tools):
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
        # With several workers, TLC may reorder the steps, add some, or choose other arguments.
        words = re.compile(r"[A-Z]\w+|forever")
        assert set(words.findall(steps)) <= set(words.findall(found))


Edit = tuple[str, str, str]
"""A file in tla/, a text in it, and its replacement."""


def check_edited(directory: Path, *edits: Edit) -> tuple[list[str], str]:
    """Run plain tla/check without Python on an edited copy. Return its verdicts, and its output on one line."""
    tla = shutil.copytree(CHECK.parent, directory / "tla", symlinks=True)
    (directory / "harness").mkdir()
    (directory / ".build").mkdir()
    (directory / ".build" / "classes").symlink_to(archive_path(find_tools()).parent)  # Java starts faster
    shortcuts = [  # a quick failure and a small model, to save time
        ("membership/ReplicatedLog.tla", "Quorum(Holders(r, k))", "TRUE"),
        ("Placement.cfg", "{a, b, c}", "{a, b}"),
    ]
    for name, old, new in (*shortcuts, *edits):
        text = (tla / name).read_text()
        assert old in text
        (tla / name).write_text(text.replace(old, new))
    tools = find_tools()
    environment = os.environ | {"TLA2TOOLS_JAR": str(tools.jar), "JAVA_HOME": str(tools.java.parents[1])}
    done = subprocess.run([tla / "check"], cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode != 0, done.stderr) == (True, "")
    return re.findall(r"^  (\w+)", done.stdout, re.MULTILINE), " ".join(done.stdout.split())


TWO_HOSTS = ("handoff/MCTwoMoves.cfg", "{a, b, c}", "{a, b}")
FORGETS_MIDDLE_OWNER = ("handoff/MoveRule.tla", r"earlier \cup last", "IF earlier = {} THEN last ELSE earlier")
NO_LEASES = ("leases/Leases.tla", "\nRecvReply(h) ==\n", "\nRecvReply(h) ==\n    /\\ FALSE\n")
RENEWAL_JOINS_RUNNING_ROUND = [
    ("leases/Leases.tla", '    /\\ round[r].state = "none"\n', ""),
    (
        "leases/Leases.tla",
        '"proposed", items |-> items]',
        r'IF @.state = "none" THEN "proposed" ELSE @.state, items |-> @.items \cup items]',
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edits", "one_owner", "details"),
    [
        ([TWO_HOSTS], "valid", "see tla/Placement.cfg 1388 states"),
        ([TWO_HOSTS, NO_LEASES], "vacuous", "no state violates NeverGoneAfterFailover"),
        ([FORGETS_MIDDLE_OWNER], "invalid", "See .build/check/MCTwoMoves.out"),
        ([TWO_HOSTS, *RENEWAL_JOINS_RUNNING_ROUND], "invalid", "See .build/check/MCDeposedLeader.out"),
    ],
)
def test_check_script_reflects_spec_edits_without_needing_python(
    tmp_path: Path, edits: list[Edit], one_owner: str, details: str
) -> None:
    invalid_bound = ("handoff/LIVEExclusiveHandoff.cfg", "MaxCrashes = 0", "MaxCrashes = 3")
    verdicts, output = check_edited(tmp_path, invalid_bound, *edits)
    assert verdicts == ["invalid", "error", one_owner]
    for text in ("DurableMembership is violated", "Add Incarnations", details):
        assert text in output


@pytest.mark.slow
def test_a_claim_whose_check_is_not_listed_is_not_valid(tmp_path: Path) -> None:
    verdicts, output = check_edited(
        tmp_path,
        ("membership/MCFailover.cfg", "INVARIANTS Linearizable", "PROPERTIES Linearizable"),
        ("handoff/LIVEExclusiveHandoff.cfg", " Convergence", " \\* Convergence"),
        ("Placement.cfg", "INVARIANT OneOwner", ""),
    )
    assert verdicts == ["error"] * 3
    for needed in ("INVARIANT LinearizableMembership", "PROPERTY Convergence", "INVARIANT OneOwner"):
        assert f"lacks {needed}." in output


@pytest.mark.slow
def test_two_owners_in_the_model_of_convergence_invalidate_one_owner(tmp_path: Path) -> None:
    waits = r"Deregistration(i) \in msgs \/ i \in waited"
    holds_nothing = r"\A s \in Slots : Released(i, s, table[i].version) \in msgs"
    verdicts, output = check_edited(tmp_path, ("handoff/ExclusiveHandoff.tla", waits, rf"{waits} \/ {holds_nothing}"))
    assert verdicts == ["invalid", "unknown", "invalid"]
    assert "at the same time Invariant SingleActivation is violated" in output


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
