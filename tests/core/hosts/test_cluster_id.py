"""Tests how a cluster id is assigned, and when a host or router adopts a new one."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.state.commands import AwaitState, BeginRestore, EndGroup, StartEpoch, TakeState
from callboard.core.state.snapshot import encode_state
from spec.model.identity import find_cluster
from tests.support.log_driver import Log, LogDriver, encode_entries, replay


def test_cluster_id_changes_only_on_restore() -> None:
    former = LogDriver()
    first = former.state.cluster_id
    former.add(StartEpoch("r2", "n2"), EndGroup("next", ("h:1",)))
    moving = encode_entries(
        [StartEpoch("r1", "n3"), AwaitState("next"), TakeState("it", 0, 1, encode_state(former.state))]
    )
    assert replay(moving[:2])[0].cluster_id not in {"", first}
    assert replay(moving)[0].cluster_id == first
    begin = BeginRestore("backup", 5, 1, 1)
    assert Log(begin, begin).state.cluster_id == Log(begin).state.cluster_id != Log().state.cluster_id


@pytest.mark.slow
@given(st.integers(1, 5), st.lists(st.tuples(st.sampled_from("abcdef"), st.sampled_from("XYZ")), max_size=20))
def test_cluster_id_adoption_matches_model(size: int, responses: list[tuple[str, str]]) -> None:
    configured = list("abcde"[:size])
    replicas = ReplicaAddresses(configured, 0)
    for count, response in enumerate(responses, start=1):
        before, is_replaced = replicas.cluster_id, replicas.record_cluster(*response)
        assert replicas.cluster_id == find_cluster(configured, responses[:count]), "CallsStayInCluster"
        assert is_replaced == (before not in {"", replicas.cluster_id})
