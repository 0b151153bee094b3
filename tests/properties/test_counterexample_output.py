"""Tests that a counterexample of `make properties` fits a terminal, and can still be pasted into a test."""

import ast

from tests.properties.__main__ import format_counterexample
from tests.properties.search import Batch


def test_counterexample_fits_80_columns_and_its_steps_remain_python() -> None:
    step = """state.slow_link("leader", to="replicas", latency_ms=80, why="slow, very slow", how='a, b', then_ms=300)"""
    failure = f"SeenIsStored: {'a value was lost, ' * 8}\n  host-1 {'holds an old version, ' * 5}"
    text = format_counterexample(Batch(steps=[step], final_steps=[f"#   {step}"], failure=failure))
    steps, _, finding = text.partition("\n\n")
    assert max(map(len, text.splitlines())) <= 80
    assert ast.dump(ast.parse(steps)) == ast.dump(ast.parse(step))
    assert finding.split() == failure.split()


def test_counterexample_runs_under_its_own_limits() -> None:
    limits = {"host.runtime.transactions.pipelined_committer.FOUND_MAX": 2}
    steps = ["from callboard.host.runtime.transactions.pipelined_committer import FOUND_MAX"]
    text = format_counterexample(Batch(steps=steps, limits=limits, failure="SeenIsStored: a value was lost"))
    names: dict[str, object] = {}
    exec(text.partition("\n\n")[0], names)  # noqa: S102
    assert names["FOUND_MAX"] == 2
