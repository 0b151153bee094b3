"""Tests that the prover interprets modules as TLC does, and fails if a rule is dropped."""

import pytest

from harness.modelcheck.graph import build_state_graph
from harness.modelcheck.manifest import load_suite
from harness.modelcheck.modules import read_whole_text
from harness.modelcheck.plan import make_config_task
from harness.modelcheck.values import Record
from harness.proof.obligations import find_gap_after
from harness.proof.states import load_model, successors
from harness.proof.theorems import THEORIES, TLA, list_mutants

pytestmark = pytest.mark.slow


def test_prover_and_tlc_agree_on_successors() -> None:
    """In sampled states of a small model, the prover must compute the same next states as TLC."""
    config = load_suite(TLA, ["ExclusiveHandoff"]).config("MCExclusiveHandoff_Small")
    graph = build_state_graph(make_config_task(config).job)
    path = config.file.with_name(f"{config.module}.tla")
    module = load_model(read_whole_text(path), config.read())
    assert len(graph.states) == config.distinct
    for place, state in list(enumerate(graph.states))[::4]:
        taken = set(successors(module, "MCNext", state))
        assert taken == {(edge.action, Record(graph.states[edge.target])) for edge in graph.leaving[place]}, state


@pytest.mark.parametrize(
    ("module", "mutant", "gap"),
    [
        ("ExclusiveHandoff", "pending_forgets_earlier_owners", "EarlierGrantsAreSpent after Upsert"),
        ("ExclusiveHandoff", "closing_counts_as_deregistration", "no declared element kind"),
        ("RetainedActors", "log_forgets_retained_actors", "OthersAreClear after Confirm"),
        ("RetainedActors", "middle_owner_not_pending", "OthersAreClear after Move"),
        ("Leases", "removed_host_can_renew", "AnsweredBeforeTheStamp after SendReply"),
    ],
)
def test_proof_fails_if_a_protocol_rule_is_removed(module: str, mutant: str, gap: str) -> None:
    theory = THEORIES[module]()
    (dropped,) = (each for each in list_mutants(module, theory) if each.name == mutant)
    assert gap in (find_gap_after(theory, dropped) or "")
