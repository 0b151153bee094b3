"""Tests the bounded history of host joins and departures against its model."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from callboard.core.state import host_history
from callboard.core.state.commands import CommitHostBatch, CreateHostNamespace, Removal
from callboard.core.state.slot_records import Cause, Departure, HostHistory
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.core.state.versions import Policy
from callboard.server.hosts.history import list_departures
from spec.model.history import History
from tests.support.log_driver import Log, python_host

NAMESPACE = CreateHostNamespace("n", Policy.EVENTUAL, 4)
PAUSES_S = st.sampled_from([1, 1, 1, host_history.KEPT_S - 1, host_history.KEPT_S])
STEPS = st.tuples(PAUSES_S, st.sampled_from("ab"), st.sampled_from([None, None, *Cause]))


@pytest.mark.slow
@settings(max_examples=30)
@given(st.lists(STEPS, min_size=10, max_size=50))
def test_host_history_matches_the_reference_model(steps: list[tuple[int, str, Cause | None]]) -> None:
    # Each step either starts a new process under a name, or removes the name's last incarnation with a cause.
    log, model, now_s, incarnations = Log(NAMESPACE), History(), 0, dict[str, int]()
    for pause_s, name, cause in steps:
        now_s += pause_s
        is_member = name in log.state.host_namespaces["n"].members
        if cause is None:
            model.events += [(now_s, name, "replaced")] * is_member + [(now_s, name, "joined")]
            log.add(
                CommitHostBatch(1, "n", (python_host(name=name, address=f"{name}:1", process=str(now_s)),), at_s=now_s)
            )
            incarnations[name] = log.state.host_namespaces["n"].members[name].incarnation
        else:
            if is_member or (cause is Cause.REMOVED and name in model.vanished(now_s)):
                model.events.append((now_s, name, cause.value))
            log.add(CommitHostBatch(1, "n", (), (Removal(name, incarnations.get(name, 0), cause),), at_s=now_s))
        listed = {each.name: each for each in list_departures("n", log.state.host_namespaces["n"], now_s)}
        assert {each for each, host in listed.items() if host.has_vanished} == model.vanished(now_s)
        for each in "ab":
            causes = [departure.cause for departure in listed[each].departures] if each in listed else []
            assert causes == model.departures(each, now_s)
    assert decode_state(encode_state(log.state)) == log.state


def test_graceful_departures_are_forgotten_before_lost_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_history, "FORMER_HOSTS_MAX", 3)
    log = Log(NAMESPACE)
    for number, cause in enumerate([Cause.SILENT, *[Cause.LEFT] * 4], 1):
        log.add(CommitHostBatch(1, "n", (python_host(name=f"h{number}"),), at_s=number))
        log.add(CommitHostBatch(1, "n", (), (Removal(f"h{number}", number, cause),), at_s=number))
    assert list(log.state.host_namespaces["n"].history) == ["h1", "h4", "h5"]
    log.add(CommitHostBatch(1, "n", (python_host(name="late"),), at_s=4 + host_history.KEPT_S))
    assert list(log.state.host_namespaces["n"].history) == ["h5", "late"]


@pytest.mark.parametrize(
    ("cause", "kept"), [(Cause.SILENT, "twice"), (Cause.LEFT, "once")], ids=["the later loss", "the only loss"]
)
def test_last_departure_decides_which_former_host_is_forgotten(
    cause: Cause, kept: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Current members do not count towards the limit on former hosts, even if they have departed before.
    monkeypatch.setattr(host_history, "FORMER_HOSTS_MAX", 1)
    log = Log(NAMESPACE, CommitHostBatch(1, "n", (python_host(name="once"), python_host(name="twice")), at_s=1))
    log.add(CommitHostBatch(1, "n", (python_host(name="twice", process="q"), python_host(name="member")), at_s=2))
    log.add(CommitHostBatch(1, "n", (), (Removal("once", 1, Cause.SILENT),), at_s=3))
    log.add(CommitHostBatch(1, "n", (python_host(name="member", process="q"),), (Removal("twice", 3, cause),), at_s=4))
    assert list(log.state.host_namespaces["n"].history) == ["member", kept]


def test_a_name_keeps_its_last_join_and_its_newest_departures() -> None:
    log = Log(NAMESPACE, CommitHostBatch(1, "n", (python_host(name="stays"),), at_s=1))
    for number in range(2, 14):
        log.add(CommitHostBatch(1, "n", (python_host(address=f"h:{number}", process=str(number)),), at_s=number))
    newest = tuple(Departure(number + 1, number, Cause.REPLACED) for number in range(3, 13))
    history = log.state.host_namespaces["n"].history
    assert {name: (each.address, each.joined_s, each.departures) for name, each in history.items()} == {
        "h": ("h:13", 13, newest),
        "stays": ("h:1", 1, ()),
    }


def test_removing_a_lost_host_clears_its_loss_only_if_incarnation_matches() -> None:
    # The first incarnation joins without a timestamp, as a member restored from a backup does.
    log = Log(NAMESPACE, CommitHostBatch(1, "n", (python_host(),)))
    log.add(CommitHostBatch(1, "n", (), (Removal("h", 1, Cause.SILENT),), at_s=1))
    log.add(CommitHostBatch(1, "n", (), (Removal("h", 1, Cause.SILENT), Removal("stranger", 1)), at_s=2))
    assert log.state.host_namespaces["n"].history == {
        "h": HostHistory("h:1", 0, (Departure(1, 1, Cause.SILENT),), outlived=1)
    }
    log.add(CommitHostBatch(1, "n", (python_host(process="q"),), at_s=2))
    assert host_history.find_recent_loss(log.state.host_namespaces["n"], "h", 2) is None, (
        "a host that rejoined is still reported as lost"
    )
    log.add(CommitHostBatch(1, "n", (), (Removal("h", 2, Cause.CRASHED),), at_s=3))
    for incarnation, loss in ((1, Departure(3, 2, Cause.CRASHED)), (2, None)):
        log.add(CommitHostBatch(1, "n", (), (Removal("h", incarnation, Cause.REMOVED),), at_s=4))
        assert host_history.find_recent_loss(log.state.host_namespaces["n"], "h", 4) == loss
