"""Tests the TLA+ linter, which catches processes that read each other's state without a message."""

from pathlib import Path

import pytest

from harness.cluster.processes import REPOSITORY
from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.lint import lint_model, lint_next, lint_text, lint_view
from harness.modelcheck.modules import read_module, read_whole_text, replace_once
from harness.modelcheck.tlamodule import blank, parse_module
from harness.modelcheck.tools import TlaError

GOOD = r"""
---- MODULE Good ----
VARIABLES
  \* @owner: server
  table, epoch,    \* several on a line
  \* @owner: host
  installed,
  msgs,            \* @owner: network
  budget,          \* @owner: environment
  \* @owner: ghost
  history

(* installed may be named in comments, and "installed" in strings. *)
Init == table = 0

Send(m) == msgs' = msgs \cup {m}

Newest == table + epoch
Nobody == \A h \in Hosts : installed[h] = 0

\* Prose may stand above the mark.
\* @actor: server
Publish(h) ==
  /\ Newest > 1
  /\ Send([to |-> h, installed |-> Newest, kind |-> "installed"])
  /\ history' = [history EXCEPT ![h] =
                   installed[h]]
  /\ UNCHANGED <<installed, epoch>>

\* @actor: host h
Install(h) ==
  /\ \E m \in msgs : m.to = h /\ installed' = [installed EXCEPT ![h] = m.installed]
  /\ installed[h] < 2
  /\ UNCHANGED table

\* @actor: environment
Crash(h) ==
  /\ budget > 0
  /\ budget' = budget - 1
  /\ installed' = [installed EXCEPT ![h] = table]

Next ==
  \/ \E h \in Hosts : Publish(h) \/ Install(h)
  \/ Crash(1)
====
"""


def lint_edited(old: str, new: str) -> list[str]:
    assert GOOD.count(old) == 1
    return lint_text(GOOD.replace(old, new), "Good.tla")


def test_valid_module_has_no_lint_errors() -> None:
    assert lint_text(GOOD, "Good.tla") == []


@pytest.mark.parametrize(
    ("definition", "use"),
    [
        ("  Peek == table", "Peek"),
        ("a ++ b == table", "1 ++ 2"),
        ("One == 1  Peek == table", "Peek"),
        ("Peek(Op(_)) == Op(table)", "Peek(Len)"),
        ("Peek == LET\none == 1 IN table", "Peek"),
        ("Peek[i \\in {1}] ==\ttable", "Peek[1]"),
    ],
)
def test_layout_does_not_hide_a_definition(definition: str, use: str) -> None:
    text = GOOD.replace("Init ==", f"{definition}\nInit ==").replace("installed[h] < 2", f"installed[h] < {use}")
    (fault,) = lint_text(text, "Good.tla")
    assert "action Install of host mentions table" in fault


def test_unparsable_module_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(TlaError, match=r"cannot parse Good\.tla: syntax error in line 13 "):
        lint_edited("Init ==", "Init == ==")
    assert not capsys.readouterr().out


def test_definitions_in_a_let_may_be_indented_or_infix() -> None:
    assert lint_edited("table + epoch", "LET a == LET b == 1 IN b\n    c ++ d == table\n  IN a ++ epoch") == []


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            "/\\ Newest > 1",
            "/\\ installed[h] > 1",
            "action Publish of server mentions installed, which belongs to host",
        ),
        ("Newest == table + epoch", "Newest == installed[1]", "mentions installed, which belongs to host (in Newest)"),
        ("installed |-> Newest,", "installed |-> installed[h],", "mentions installed, which belongs to host"),
        ("/\\ installed[h] < 2", "/\\ installed[h] < table", "action Install of host mentions table"),
        ("/\\ installed[h] < 2", "/\\ \\E g \\in Hosts : installed[g] < 2", "uses installed at g, not at its own h"),
        ("/\\ installed[h] < 2", "/\\ \\E n \\in table : n = 1", "action Install of host mentions table"),
        ("/\\ installed[h] < 2", "/\\ [n \\in table |-> 1] = 1", "action Install of host mentions table"),
        ("/\\ installed[h] < 2", "/\\ 1 \\in 1..table", "action Install of host mentions table"),
        ("/\\ installed[h] < 2", "/\\ 1 \\in 1..Newest", "action Install of host mentions table"),
        ("/\\ installed[h] < 2", "/\\ Nobody", "uses installed at h of Nobody, not at its own h"),
        ("/\\ installed[h] < 2", "/\\ installed = 2", "uses installed as a whole, not at its own h"),
        ("/\\ installed[h] < 2", "/\\ history[h] < 2", "reads the ghost variable history outside an assignment"),
        ("/\\ installed[h] < 2", "/\\ budget < 2", "mentions budget, which belongs to environment"),
        ("/\\ budget > 0", "/\\ history'[1] > 0", "reads the ghost variable history"),
        ("/\\ budget > 0", "/\\ history[1] > 0", "reads the ghost variable history"),
        ("![h] = m.installed]", "![1] = m.installed]", "uses installed at 1, not at its own h"),
        ("\\* @actor: environment", "\\* @actor: server, host", "a server and a host cannot act in one step"),
        ("\\* @actor: environment\n", "", "action Crash has no @actor"),
        ("\\* @actor: host h", "\\* @actor: host g", "g is not a parameter"),
        ("  \\* @owner: server\n", "", "variable table has no @owner"),
    ],
)
def test_seeded_lint_error_is_reported(old: str, new: str, message: str) -> None:
    assert any(message in fault for fault in lint_edited(old, new)), lint_edited(old, new)


def test_module_without_annotations_is_reported() -> None:
    assert lint_text("---- MODULE Bare ----\nInit == TRUE\n====", "Bare.tla")


VIEW = r"""
---- MODULE Seen ----
VARIABLES table, msgs, now
Useful(m) ==
  CASE m.kind = "table" -> m.version > table
    [] OTHER -> TRUE
Kept == {m \in msgs : Useful(m)}
View == <<table, Kept, now>>
====
"""


def test_tlc_view_that_always_hides_a_variable_is_reported() -> None:
    assert list(lint_view(VIEW, "View")) == []
    (fault,) = lint_view(VIEW.replace("OTHER -> TRUE", "OTHER -> FALSE"), "View")
    assert fault == "view View: Useful hides state unconditionally: -> FALSE"
    assert list(lint_view(VIEW.replace(", now>>", ">>"), "View")) == ["view View does not mention now"]


@pytest.mark.slow
def test_a_new_action_that_the_proof_lacks_is_reported() -> None:
    path = REPOSITORY / "tla" / "leases" / "LeasesProof.tla"
    action = "\\* @actor: everybody\n\\* Breaks the leases.\nSelfRenew == base' = hostClock\n"
    changed = replace_once(read_whole_text(path), "\nNext ==", f"\n{action}\nNext == SelfRenew \\/")
    for name in ("SelfRenew", "PassToNext"):
        faults = lint_next(read_module(path), changed.replace("SelfRenew", name))
        assert list(faults) == [f"action {name} is not in ProofNext, so TLC never takes it"]


def test_an_action_that_was_taken_out_of_next_is_reported() -> None:
    changed = replace_once(read_module(REPOSITORY / "tla" / "leases" / "Leases.tla"), r" \/ Cancel(h)", "")
    assert list(lint_next(changed, changed)) == ["action Cancel is not in Next, so TLC never takes it"]


@pytest.mark.parametrize(
    ("old", "new", "ignored"),
    [
        (r"\/ Admit(h) \/", r"\/ (Admit(h) /\ h # 1) \/", "h # 1"),
        (r"\/ Admit(h) \/", r"\/ Admit(h + 1) \/", "Admit(h + 1)"),
        ("Hosts :\n           \\/ SendRenewal", "tombs :\n           \\/ SendRenewal", r"h \in tombs"),
        ("Hosts :\n           \\/ SendRenewal", "Hosts \\ {1} :\n           \\/ SendRenewal", r"h \in Hosts \ {1}"),
    ],
)
@pytest.mark.slow
def test_ignored_condition_in_next_is_reported(old: str, new: str, ignored: str) -> None:
    path = REPOSITORY / "tla" / "leases" / "MCLeases.tla"
    (fault,) = lint_next(read_module(path), replace_once(read_whole_text(path), old, new))
    assert fault == f"MCNext does not evaluate Next, so TLC would ignore `{ignored}` there: put it into an action"


@pytest.mark.parametrize(
    "line", [r"\E m \in msgs: Admit(m)", r"\E S \in SUBSET msgs : Admit(S)", "Admit(Deregistration(1))"]
)
@pytest.mark.slow
def test_action_added_to_both_spec_and_model_is_accepted(line: str) -> None:
    path = REPOSITORY / "tla" / "leases" / "MCLeases.tla"
    changed = read_whole_text(path).replace("Next ==\n", f"Next ==\n    \\/ {line}\n")
    assert changed.count(line) == 2
    assert not list(lint_next(read_module(path), changed))


@pytest.mark.slow
def test_condition_in_spec_next_that_the_model_lacks_is_reported() -> None:
    path = REPOSITORY / "tla" / "handoff" / "MCExclusiveHandoff.tla"
    changed = replace_once(
        read_whole_text(path), "\nNext ==\n    \\/ \\E i \\in Incarnations", "\nNext ==\n \\E i \\in members"
    )
    (fault,) = lint_next(read_module(path), changed)
    assert r"`i \in members`" in fault


def test_a_step_outside_next_is_reported() -> None:
    path = REPOSITORY / "tla" / "leases" / "Leases.tla"
    changed = replace_once(read_module(path), "[][Next]_vars", r"[][Next \/ Evil]_vars")
    (fault,) = lint_next(changed, changed)
    assert fault == r"Spec has the step `Next \/ Evil`, which no model reads: put its actions into Next"


def test_undefined_tlc_view_is_reported() -> None:
    assert list(lint_view(GOOD, "MyView")) == ["a config names the VIEW MyView, which is not defined"]


def lint_user_model(directory: Path, text: str, cfg: str = "") -> list[str]:
    (directory / "Own.tla").write_text(f"---- MODULE Own ----\n{text}\n====\n")
    return list(lint_model(directory / "Own.tla", parse_cfg(cfg), REPOSITORY / "tla"))


@pytest.mark.slow
@pytest.mark.parametrize("text", [" EXTENDS TLC, \\* and\n  MCLeases", "L == INSTANCE MCLeases"])
def test_imports_of_user_model_are_linted(tmp_path: Path, text: str) -> None:
    leases = read_module(REPOSITORY / "tla" / "leases" / "Leases.tla")
    added = "\n\\* @actor: environment\nIdle == UNCHANGED vars\n\nNext ==\n    \\/ Idle"
    (tmp_path / "Leases.tla").write_text(replace_once(leases, "\nNext ==", added))
    assert "MCLeases.tla: action Idle is not in MCNext, so TLC never takes it" in lint_user_model(tmp_path, text)


def test_an_unrelated_model_need_not_follow_the_conventions(tmp_path: Path) -> None:
    assert not lint_user_model(tmp_path, "VARIABLE x\nSpec == x = 0 /\\ [][x' = 1]_x\nView == 0", "VIEW View")


@pytest.mark.slow
def test_invariant_listed_as_property_is_rejected(tmp_path: Path) -> None:
    case = "(CASE granted = {} -> TRUE [] OTHER -> FALSE)"
    invariants = ("granted = <<>> \\* not []P", case, "I!OneOwner", "granted.Spec", r'"\f" = ""', "Set")
    temporal = ("I!Spec", f"{case} ~> {case}", f"{case} => [](granted \\in [Hosts -> Hosts])", "WF_vars(Next)")
    bodies = {f"P{number}": body for number, body in enumerate((*invariants, *temporal))}
    text = "EXTENDS Placement\nI == INSTANCE Placement\n(* a page break: \f *)\nSet == TRUE\n"
    text += "\n".join(f"{name} == {body}" for name, body in bodies.items())
    faults = lint_user_model(tmp_path, text, f"PROPERTY Served OneOwner {' '.join(bodies)}")
    rejected = ["OneOwner", *list(bodies)[: len(invariants)]]
    assert faults == [
        f"TLC checks PROPERTY {name} only in initial states: list it under INVARIANT" for name in rejected
    ]
    assert not lint_user_model(tmp_path, text, f"CONSTANT Set <- Spec PROPERTY {rejected[-1]}")


def test_config_must_check_something(tmp_path: Path) -> None:
    assert "checks nothing" in lint_user_model(tmp_path, "VARIABLE x", "CHECK_DEADLOCK FALSE")[0]


def test_config_value_for_a_variable_or_unknown_name_is_reported(tmp_path: Path) -> None:
    text = "CONSTANTS F(_, _), \\* Delay\n  Text\nVARIABLE wait\nWait == 1"
    faults = lint_user_model(tmp_path, text, 'CONSTANT h1 = h1 Wait = 1 Text = "a = b" Nat = {0} wait\n= 0 Delay=0')
    assert [fault.split()[2] for fault in faults] == ["wait", "Delay"]


@pytest.mark.slow
@pytest.mark.parametrize("text", [r"MySpec == Init /\ [][MCNext /\ members' = members]_vars", "CalmNext == MCLose"])
def test_user_model_may_omit_actions(tmp_path: Path, text: str) -> None:
    assert lint_user_model(tmp_path, f"EXTENDS MCExclusiveHandoff\n{text}") == []


@pytest.mark.slow
def test_later_definition_does_not_hide_missing_action() -> None:
    path = REPOSITORY / "tla" / "handoff" / "MCExclusiveHandoff.tla"
    later = "MCStartEpoch\nMCLaterNext == MCNext \\/ MCLose"
    own, whole = (
        replace_once(text, r"MCStartEpoch \/ MCLose", later) for text in (read_module(path), read_whole_text(path))
    )
    assert "action Lose is not in MCNext, so TLC never takes it" in lint_next(own, whole)


@pytest.mark.parametrize("hidden", [r"(* (* slow *) \/ C *)", "\\* (*\n", '"(*"', r'"\" \*"', r'(* " \* *)'])
def test_comments_and_strings_end_where_tlc_ends_them(hidden: str) -> None:
    assert blank(f"A {hidden} B (* *)").split() == ["A", "B"]


def test_end_marker_in_comment_is_ignored(tmp_path: Path) -> None:
    assert not lint_user_model(tmp_path, "(*\nMy model\n========\n*)\nCONSTANT N", "CONSTANT N = 1")


def test_operator_search_covers_function_domains_but_not_field_names() -> None:
    module = parse_module(r"---- MODULE M ---- Peers == {} Field == 0 Use == [Field |-> [j \in Peers |-> 0]] ====")
    assert module.list_callees(module.definitions["Use"].body) == ["Peers"]
