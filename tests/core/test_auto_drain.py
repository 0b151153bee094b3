"""The limits of automatic drains against the reference model, and their place in the replicated state."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from callboard.core.state.commands import CommitHostBatch, CreateHostNamespace, Removal
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_membership import commit_batch, create
from callboard.core.state.slot_records import AutoDrain, Cause, HostFault, HostMark, HostRecord
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.core.state.versions import Policy
from spec.model.drains import DrainsWithinLimits, trim

NAMES = st.sampled_from("abcdefg")
TYPES = st.sampled_from([("A",), ("B",), ("A", "B")])


@given(st.dictionaries(NAMES, TYPES, min_size=2), st.lists(st.tuples(*[st.sets(NAMES, max_size=n) for n in (4, 1, 1)])))
def test_every_batch_keeps_the_drains_that_the_model_allows(
    members: dict[str, tuple[str, ...]], steps: list[tuple[set[str], set[str], set[str]]]
) -> None:
    state, _ = create(ReplicatedState(), CreateHostNamespace("n", Policy.EXCLUSIVE, 4))
    hosts = tuple(HostRecord(name, "h:1", kinds, name) for name, kinds in members.items())
    state, _ = commit_batch(state, CommitHostBatch(0, "n", hosts))
    drained: list[str] = []
    for faulty, cordoned, lost in steps:
        present = state.native["n"].members
        batch = CommitHostBatch(
            0,
            "n",
            removals=tuple(Removal(name, present[name].incarnation, Cause.SILENT) for name in lost & present.keys()),
            marks=tuple(HostMark(name, cordoned=True) for name in cordoned),
            drains=tuple(AutoDrain(name, HostFault.PORT) for name in faulty),
        )
        state, _ = commit_batch(state, batch)
        namespace = state.native["n"]
        members = {name: members[name] for name in namespace.members}
        wanted = [name for name in (*drained, *sorted(faulty.difference(drained))) if name in members]
        drained = [name for name in members if namespace.get_drain_fault(name)]
        assert DrainsWithinLimits(drained, members, namespace.marks)
        assert drained == sorted(trim(wanted, members, namespace.marks))
        owners = {owner for table in namespace.tables.values() for owner in table.owners}
        assert owners.isdisjoint(namespace.members[name].incarnation for name in drained)
    assert decode_state(encode_state(state)) == state
