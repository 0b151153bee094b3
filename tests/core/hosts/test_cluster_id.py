"""Tests how a cluster id is assigned, and when a host or router adopts a new one."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.state.commands import AwaitState, BeginRestore, EndGroup, StartEpoch, TakeState
from callboard.core.state.snapshot import encode_state
from spec.model.identity import find_cluster
from tests.support.log_driver import Log, LogDriver, encoded, replay


def test_elections_and_a_resize_keep_the_id_and_a_restore_replaces_it() -> None:
    former = LogDriver()
    first = former.state.cluster_id
    former.add(StartEpoch("r2", "n2"), EndGroup("next", ("h:1",)))
    moving = encoded([StartEpoch("r1", "n3"), AwaitState("next"), TakeState("it", 0, 1, encode_state(former.state))])
    assert replay(moving[:2])[0].cluster_id not in {"", first}
    assert replay(moving)[0].cluster_id == first
    begin = BeginRestore("backup", 5, 1, 1)
    assert Log(begin, begin).state.cluster_id == Log(begin).state.cluster_id != Log().state.cluster_id


@given(st.integers(1, 5), st.lists(st.tuples(st.sampled_from("abcdef"), st.sampled_from("XYZ")), max_size=20))
def test_callers_adopt_a_cluster_as_the_model_does(size: int, answers: list[tuple[str, str]]) -> None:
    configured = list("abcde"[:size])
    replicas = ReplicaAddresses(configured, 0)
    for count, answer in enumerate(answers, start=1):
        before, is_replaced = replicas.cluster_id, replicas.record_cluster(*answer)
        assert replicas.cluster_id == find_cluster(configured, answers[:count]), "CallsStayInCluster"
        assert is_replaced == (before not in {"", replicas.cluster_id})
