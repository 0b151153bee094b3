"""Tests that the prover interprets modules as TLC does, and fails if a rule is dropped."""

import shutil
from pathlib import Path

import attrs
import pytest

from harness.modelcheck.graph import build_state_graph
from harness.modelcheck.manifest import load_suite
from harness.modelcheck.modules import read_whole_text, replace_once
from harness.modelcheck.plan import make_config_task
from harness.modelcheck.values import Record
from harness.proof import theorems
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
        ("ExclusiveHandoff", "early_grant_after_any_release", "EarlierGrantsAreSpent after GrantReleased"),
        ("RetainedActors", "log_forgets_retained_actors", "OthersAreClear after Confirm"),
        ("RetainedActors", "middle_owner_not_pending", "OthersAreClear after Move"),
        ("Leases", "removed_host_can_renew", "AnsweredBeforeTheStamp after SendReply"),
    ],
)
def test_proof_fails_if_a_protocol_rule_is_removed(module: str, mutant: str, gap: str) -> None:
    theory = THEORIES[module]()
    (dropped,) = (each for each in list_mutants(module, theory) if each.name == mutant)
    assert gap in (find_gap_after(theory, dropped) or "")


REELECTION = """[[config]]
name = "MCLeases"
tier = "quick"
kind = "safety"
bounds = "3 epochs"
why = "A replica leads again after another one has."
"""


@pytest.mark.parametrize(
    ("keeps_its_waits", "verdict"),
    [
        ("leads[r] # 0", "BROKEN GUARANTEE: MCLeases violates GoneImpliesLeaseExpired. Steps:"),
        (r"leads[r] # 0 /\ leads[r] = epoch", "small models. BROKEN LEMMA: StampsAreOld is a lemma"),
    ],
    ids=["unsafe", "safe"],
)
def test_a_failed_proof_tells_an_unsafe_change_from_an_outdated_ghost_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keeps_its_waits: str, verdict: str
) -> None:
    """Both changes fail the same obligation, but only the first lets another replica lead in between."""
    for name in ("Leases.tla", "LeasesProof.tla", "MCLeases.tla"):
        shutil.copy(TLA / "leases" / name, tmp_path)
    (tmp_path / "Leases.toml").write_text(REELECTION)
    config = load_suite(TLA, ["Leases"]).config("MCLeases_Reelected")
    (tmp_path / "MCLeases.cfg").write_text(config.read().render_file())
    text = (tmp_path / "Leases.tla").read_text()
    for variable, reset in (("epochBegan", "ReplicaNow(r)"), ("lastReply", r"[h \in Hosts |-> None]")):
        update = f"[{variable} EXCEPT ![r] = "
        text = replace_once(text, update + reset, f"{update}IF {keeps_its_waits} THEN @ ELSE {reset}")
    (tmp_path / "Leases.tla").write_text(text)
    leases = attrs.evolve(THEORIES["Leases"](), path=tmp_path / "LeasesProof.tla")
    monkeypatch.setitem(THEORIES, "Leases", lambda: leases)
    monkeypatch.setattr(theorems, "TLA", tmp_path)
    monkeypatch.setattr(theorems, "BUILD", tmp_path / "build")
    report = " ".join(" ".join(theorems.explain_gaps("Leases", ["StampsAreOld after StartEpoch: refuted"])).split())
    assert (verdict in report, report.count("BROKEN")) == (True, 1), report
