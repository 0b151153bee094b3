"""Tests that Placement.smt2 has the same actions as Placement.tla, and fails if a rule is dropped."""

import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from harness.modelcheck.graph import build_state_graph
from harness.modelcheck.manifest import load_suite
from harness.modelcheck.plan import make_config_task
from harness.modelcheck.values import State
from harness.proof.theorems import PAGE, TLA, run_solver

pytestmark = pytest.mark.slow

HOSTS = ("a", "b")
TABLES_MAX = 3
OF_HOSTS = ("Install", "Serve", "Stop", "LeaseEnds")


def run_z3(text: str) -> list[str]:
    """Run z3 on `text`, and return its result for each query."""
    command = [str(Path(sys.executable).with_name("z3")), "-in"]
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()


def test_the_second_solver_proves_that_the_lemmas_hold_at_first_and_imply_one_owner(tmp_path: Path) -> None:
    """It needs more than a minute for the steps, which only z3 checks here. `make prove` gives them to both."""
    start, steps, _ = PAGE.read_text().partition("\n(assert (Lemmas s))\n")
    assert steps
    (tmp_path / PAGE.name).write_text(start)
    assert run_solver("cvc5", tmp_path / PAGE.name) == ["unsat"] * 2


def test_proof_fails_if_grant_does_not_wait_for_earlier_owners() -> None:
    text = PAGE.read_text()
    assert run_z3(text) == ["unsat"] * 9
    has_stopped = "(= (serves s h) 0)) (not (lease s h))"  # Grant's condition on earlier owners
    assert text.count(has_stopped) == 1
    assert "sat" in run_z3(text.replace(has_stopped, "true) (not (lease s h))"))


def test_the_proof_has_the_same_steps_as_the_specification() -> None:
    """In sampled states of a small model, the z3 proof must allow exactly the steps that TLC takes."""
    graph = build_state_graph(make_config_task(load_suite(TLA, ["Placement"]).config("Placement_Small")).job)
    queries = [
        PAGE.read_text().split("; The questions")[0],
        "(declare-const s State) (declare-const t State) (declare-const a Host) (declare-const b Host)",
        "(assert (distinct a b Nobody)) (assert (forall ((h Host)) (or (= h a) (= h b) (= h Nobody))))",
    ]
    expected: list[str] = []
    for place, state in list(enumerate(graph.states))[::60]:
        steps = graph.leaving[place]
        targets = [encode_state("t", graph.states[each.target]) for each in steps]
        queries += ["(push)", encode_assertions(encode_state("s", state))]
        for step, target in zip(steps, targets, strict=True):
            queries += ["(push)", encode_assertions([encode_step(step.action), *target]), "(check-sat)", "(pop)"]
        others = (f"(not (and {' '.join(target)}))" for target in targets)
        any_step = f"(or {' '.join(map(encode_step, ('Change', 'Grant', *OF_HOSTS)))})"
        queries += [encode_assertions([any_step, f"(<= (newest t) {TABLES_MAX})", *others]), "(check-sat)", "(pop)"]
        expected += ["sat"] * len(steps) + ["unsat"]
    assert run_z3("\n".join(queries)) == expected


def encode_step(action: str) -> str:
    return f"(or ({action} s t a) ({action} s t b))" if action in OF_HOSTS else f"({action} s t)"


def encode_assertions(formulas: Iterable[str]) -> str:
    return " ".join(f"(assert {each})" for each in formulas)


def encode_state(name: str, state: State) -> list[str]:
    """Encode a TLC state as SMT formulas over the proof's functions."""

    def found() -> Iterator[tuple[str, bool]]:
        for number, table in enumerate(state["tables"], 1):
            yield f"(= (owner {name} {number}) {table['owner'] or 'Nobody'})", True
            yield f"(= (move {name} {number}) {table['move']})", True
            yield from ((f"(member {name} {number} {host})", host in table["members"]) for host in HOSTS)
        for host in HOSTS:
            yield f"(pending {name} {host})", host in state["pending"]
            yield f"(lease {name} {host})", host in state["lease"]
            yield f"(= (installed {name} {host}) {state['installed'][host]})", True
            yield f"(= (serves {name} {host}) {state['serves'][host]})", True

    granted = " ".join(f"(= m {number})" for number in state["granted"])
    return [
        f"(= (newest {name}) {len(state['tables'])})",
        f"(forall ((m Int)) (= (granted {name} m) (or {granted})))",
        *(fact if holds else f"(not {fact})" for fact, holds in found()),
    ]
