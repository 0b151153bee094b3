"""Tests parsing of TLC messages, values and configurations, and the evaluation of results."""

from pathlib import Path

import attrs
import pytest

from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.explain import find_differences
from harness.modelcheck.manifest import Config, load_suite
from harness.modelcheck.messages import Output, parse_output, parse_variables
from harness.modelcheck.tlc import Run
from harness.modelcheck.values import parse_value, to_tla
from harness.modelcheck.verdict import check_run, check_violation

CFG = parse_cfg("SPECIFICATION Spec\nINVARIANT Bounded\nPROPERTY Steps\n")


def message(code: int, text: str, severity: int = 0) -> str:
    return f"@!@!@STARTMSG {code}:{severity} @!@!@\n{text}\n@!@!@ENDMSG {code} @!@!@\n"


VIOLATION = "".join(
    [
        message(2110, "Invariant Bounded is violated.", 1),
        message(2121, "The behavior up to this point is:", 1),
        message(2217, "1: <Initial predicate>\n/\\ count = 0\n/\\ wire = {}\n", 4),
        message(
            2217, '2: <Send line 3, col 1 to line 4, col 5 of module M>\n/\\ count = 0\n/\\ wire = {[to |-> "h"]}\n', 4
        ),
        message(2199, "13 states generated, 9 distinct states found, 2 states left on queue."),
        message(2194, "The depth of the complete state graph search is 2."),
    ]
)


def run(exit_code: int | None, output: Output) -> Run:
    return Run(exit_code, 1.0, output, Path("out"))


def test_a_violation_is_read_with_its_trace_and_counts() -> None:
    output = parse_output("TLC prose\n" + VIOLATION)
    assert output.violated == "Bounded"
    assert (output.generated, output.distinct, output.depth) == (13, 9, 2)
    assert [(s.number, s.action) for s in output.trace] == [(1, "Initial predicate"), (2, "Send")]
    assert output.trace[1].variables == {"count": "0", "wire": '{[to |-> "h"]}'}
    assert output.errors == []


def test_a_violation_of_the_initial_predicate_keeps_its_state() -> None:
    output = parse_output(message(2107, "Invariant Bounded is violated by the initial state:\ncount = 7\n", 1))
    assert output.violated == "Bounded"
    assert output.trace[0].variables == {"count": "7"}


def test_last_coverage_block_is_summed_per_action() -> None:
    first = message(2201, "Coverage") + message(2772, "<Send line 1, col 1 to line 1, col 4 of module M>: 0:0")
    last = (
        message(2201, "Coverage")
        + message(2772, "<Send line 1, col 1 to line 1, col 4 of module M>: 0:2")
        + message(2772, "<Send line 9, col 1 to line 9, col 4 of module M (2 3 4 5)>: 1:3")
        + message(2772, "<Skip line 5, col 1 to line 5, col 4 of module M>: 0:0")
    )
    assert parse_output(first + last).coverage == {"Send": 5, "Skip": 0}


def test_errors_of_the_checker_are_collected() -> None:
    output = parse_output(message(1000, "Out of\nmemory", 2) + message(2193, "No error"))
    assert output.errors == ["1000: Out of memory"]


def test_multiline_value_is_parsed_as_one_value() -> None:
    assert parse_variables("/\\ a = (1 :> {} @@\n  2 :> {3})\n/\\ b = 1") == {"a": "(1 :> {} @@ 2 :> {3})", "b": "1"}


@pytest.mark.parametrize(
    "text",
    ["-1", '"a b"', "TRUE", "r1", "<<>>", "{}", '<<1, "x">>', "{{2}, <<1>>}", "[a |-> 1, b |-> {}]", "(r1 :> 2)"],
)
def test_values_round_trip(text: str) -> None:
    assert to_tla(parse_value(text)) == text


def test_functions_and_intervals_are_read() -> None:
    assert parse_value("(1 :> {} @@ h1 :> 2..4)") == {1: frozenset(), "h1": {2, 3, 4}}


@pytest.mark.parametrize("text", ["", "]", "<<1", "[a |->", "1 2"])
def test_invalid_values_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"value|expected|unexpected"):
        parse_value(text)


@pytest.mark.parametrize(
    ("before", "after", "changes"),
    [
        ("[a |-> 1, b |-> 2]", "[a |-> 1, b |-> 3]", ["v[b]: 2 -> 3"]),
        ("{1, 2}", "{2, 3}", ["v loses 1", "v gains 3"]),
        ("<<1>>", "<<1, 2>>", ["v gains 2"]),
        ("<<1, 2>>", "<<1>>", ["v: <<1, 2>> -> <<1>>"]),
        ("(r1 :> <<1, 2>>)", "(r1 :> <<1, 3>>)", ["v[r1][2]: 2 -> 3"]),
        ("[a |-> 1]", "[b |-> 1]", ["v: [a |-> 1] -> [b |-> 1]"]),
    ],
)
def test_state_diff_shows_only_the_changed_parts(before: str, after: str, changes: list[str]) -> None:
    assert [str(c) for c in find_differences("v", parse_value(before), parse_value(after))] == changes


def test_tlc_config_is_parsed_and_rewritten() -> None:
    cfg = parse_cfg(
        "\\* a comment with INVARIANT in it\nINIT Init NEXT Next\nCONSTANTS A = 1\n Timeout <- MCTimeout (* x *)\n"
        "INVARIANTS One Two\nPROPERTIES Three\nSYMMETRY Perms\n"
    )
    assert cfg.invariants == ("One", "Two")
    assert cfg.properties == ("Three",)
    assert cfg.has("SYMMETRY")
    assert not cfg.has("VIEW")
    narrowed = cfg.restrict_to("Two").render()
    assert "INVARIANT Two" in narrowed
    assert "One" not in narrowed
    assert "Three" not in narrowed
    assert "Timeout <- MCTimeout" in narrowed
    bare = parse_cfg("SPECIFICATION Fair\nPROPERTY Three").without_fairness("I", "N").render()
    assert bare == "INIT I\nNEXT N\nPROPERTY Three\n"
    with pytest.raises(KeyError):
        cfg.restrict_to("Four")


@pytest.fixture
def config() -> Config:
    return attrs.evolve(load_suite(Path(__file__).parent / "specs").config("MCCounter"), coverage=False)


GOOD_OUTPUT = Output(finished=True, generated=9, distinct=8, depth=8, version="TLC2 Version 2.15 (rev: d5b5a7f)")


def test_tlc_run_passes_only_with_success_message_and_clean_exit(config: Config) -> None:
    assert check_run(config, CFG, run(0, GOOD_OUTPUT)).ok
    assert not check_run(config, CFG, run(0, attrs.evolve(GOOD_OUTPUT, finished=False))).ok
    assert not check_run(config, CFG, run(1, GOOD_OUTPUT)).ok
    assert not check_run(config, CFG, run(0, attrs.evolve(GOOD_OUTPUT, errors=["1000: Out of memory"]))).ok
    assert check_run(config, CFG, run(None, GOOD_OUTPUT)).result == "timeout"
    # With -continue TLC prints violations and still ends with 0.
    assert not check_run(config, CFG, run(0, attrs.evolve(GOOD_OUTPUT, violated="Bounded"))).ok


@pytest.mark.parametrize("field", ["generated", "distinct", "depth"])
def test_state_count_that_differs_from_the_manifest_is_reported(config: Config, field: str) -> None:
    output = attrs.evolve(GOOD_OUTPUT)
    setattr(output, field, 7)
    verdict = check_run(config, CFG, run(0, output))
    assert verdict.surprises[0].startswith(f"{field} is 7")


def test_another_tlc_may_generate_more_duplicates_but_no_other_states(config: Config) -> None:
    output = attrs.evolve(GOOD_OUTPUT, version="TLC2 Version 2.20", generated=10)
    assert check_run(config, CFG, run(0, output)).ok
    assert not check_run(config, CFG, run(0, attrs.evolve(output, distinct=9))).ok


def test_coverage_must_be_reported_and_complete(config: Config) -> None:
    watched = attrs.evolve(config, coverage=True, coverage_exempt={"Overflow": "never"})
    assert not check_run(watched, CFG, run(0, GOOD_OUTPUT)).ok
    assert check_run(watched, CFG, run(0, attrs.evolve(GOOD_OUTPUT, coverage={"Send": 1, "Overflow": 0}))).ok
    assert not check_run(watched, CFG, run(0, attrs.evolve(GOOD_OUTPUT, coverage={"Send": 0, "Overflow": 0}))).ok
    assert not check_run(watched, CFG, run(0, attrs.evolve(GOOD_OUTPUT, coverage={"Send": 1, "Overflow": 1}))).ok


def test_expected_violation_is_not_satisfied_by_another_property() -> None:
    violated = Output(violated="Bounded")
    assert check_violation("Bounded", CFG, run(12, violated)).ok
    assert not check_violation("Agree", CFG, run(12, violated)).ok
    assert not check_violation("Bounded", CFG, run(0, violated)).ok
    assert not check_violation("Bounded", CFG, run(0, GOOD_OUTPUT)).ok
    aborted = check_violation("Bounded", CFG, run(255, attrs.evolve(violated, errors=["NullPointerException"])))
    assert "TLC found Bounded violated, and then stopped" in aborted.surprises[0]
    # TLC does not name a violated temporal or refinement property, so the config's only property is assumed.
    assert check_violation("Steps", CFG, run(13, Output(violated="(temporal)"))).ok
    assert check_violation("Steps", CFG, run(13, Output(violated="line 7, col 17 to line 7, col 26 of module A"))).ok
