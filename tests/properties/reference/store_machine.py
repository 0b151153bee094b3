"""Compares several clusters that share two state stores with `spec.model.stores`.

Like real hosts, the hosts report the store's ownership record and write the one from their welcome. After each change,
every fencing token ever granted is retried, as a stale host would.
"""

from collections.abc import Coroutine
from typing import Any

import pytest
from attrs import define, evolve, field, frozen
from hypothesis import assume, settings
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from callboard.core.state import membership
from callboard.core.state.commands import (
    Command,
    CommitHostBatch,
    CreateHostNamespace,
    RaiseGeneration,
    Removal,
    RemoveTombstones,
    Request,
    StartEpoch,
    TakeStore,
)
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import EARLIER_HOSTS, HostNamespace, HostRecord
from callboard.core.state.store_owners import FAILOVER, find_ownership
from callboard.core.state.versions import Policy
from callboard.host import Commit
from callboard.host.common.errors import StaleFenceError, StoreTakenError
from callboard.host.stores.base import ActorKey
from callboard.host.stores.memory import MemoryStore
from harness.checkers.violation import PropertyViolation
from spec.model.stores import Cluster, Store, StoreHasOneCluster
from tests.support.models import SideBySide, agree

CLUSTERS_MAX = 3
"""Small, so that clusters often return to a store."""


def run_sync[Result](access: Coroutine[Any, Any, Result]) -> Result:
    """Return the result of a coroutine that never suspends."""
    try:
        access.send(None)
    except StopIteration as done:
        result: Result = done.value
        return result
    raise AssertionError(f"memory store operation {access} suspended unexpectedly")


@define(eq=False)
class Log:
    """One placement cluster's replicated state, and its model."""

    cluster: Cluster = field(factory=Cluster)
    state: ReplicatedState = field(factory=ReplicatedState)
    hosts: int = 0

    def apply(self, command: Command) -> bool:
        self.state, result = membership.apply(self.state, self.state.applied_index + 1, Request(command))
        return result.succeeded

    @property
    def namespace(self) -> HostNamespace:
        return self.state.host_namespaces["shop"]


class FailoverStore(MemoryStore):
    """Rejects all fencing tokens after a failover, as `PostgresStore` does."""

    def _check(self, key: ActorKey, fence: int) -> None:
        if fence and FAILOVER in run_sync(self.get_ownership(key.namespace)).owner:
            raise StoreTakenError("the database has failed over")
        super()._check(key, fence)


@frozen(eq=False)
class ModeledStore:
    """A store and its model."""

    store: MemoryStore = field(factory=FailoverStore)
    model: Store = field(factory=Store)


class StoreMachine(SideBySide):
    """Clusters start at any time, in any generation, and keep running. Each uses one of two stores at a time."""

    def __init__(self) -> None:
        super().__init__()
        self.places = ModeledStore(), ModeledStore()
        self.logs: list[Log] = []
        self.granted: list[tuple[ModeledStore, Cluster, int, int]] = []
        """The store, cluster, generation and value of each granted fencing token."""
        self.unknown = self.failovers = 0

    @precondition(lambda self: len(self.logs) < CLUSTERS_MAX)
    @rule(generation=st.sampled_from((0, 0, 1, 3, 1_700_000_000)), takes_store=st.booleans())
    def cluster_starts(self, generation: int, takes_store: bool) -> None:
        """Start a cluster that may have been restored, or whose clock was set back."""
        log = Log(Cluster(may_take=takes_store))
        log.apply(StartEpoch("r", str(len(self.logs) + 1)))
        if generation:
            log.apply(RaiseGeneration(generation))
        log.apply(CreateHostNamespace("shop", Policy.EXCLUSIVE, 4, may_take_store=takes_store))
        self.logs.append(log)

    def draw_cluster(self, data: Any) -> Log:
        found: Log = data.draw(st.sampled_from(self.logs), label="cluster")
        return found

    @precondition(lambda self: self.logs)
    @rule(data=st.data(), place=st.integers(0, 1))
    def host_joins(self, data: Any, place: int) -> None:
        """A host may join only if its cluster owns the store or may take it. Hosts of the other store leave."""
        log = self.draw_cluster(data)
        log.hosts += 1
        at, name, store_id = self.places[place], f"h{log.hosts}", f"db{place}"
        found = run_sync(at.store.get_ownership("shop"))
        host = HostRecord(name, f"{name}:1", ("Cart",), name, store_id=store_id, store_floor=found)
        members = log.namespace.members.values()
        leave = tuple(Removal(each.name, each.incarnation) for each in members if each.host.store_id != store_id)
        life, tombstones = log.cluster.life, log.namespace.tombstones.keys()
        may = log.cluster.join(at.model)
        agree(
            "StoreHasOneCluster", f"join of {name} accepted", log.apply(CommitHostBatch(1, "shop", (host,), leave)), may
        )
        ownership = find_ownership(log.namespace, host)
        if not may or ownership is None:
            return
        if not run_sync(at.store.set_ownership("shop", ownership, replaces=found.owner)):
            text = f"store {store_id} rejected {ownership} as the successor of {found.owner}"
            raise PropertyViolation("StoreHasOneCluster", text)
        added = log.namespace.tombstones.keys() - tombstones
        former = tuple(key for key in added if log.namespace.tombstones[key].name == EARLIER_HOSTS)
        agree("StoreHasOneCluster", "tombstone added for the former cluster", bool(former), log.cluster.life > life)
        if former:
            self.check_lease_wait(log, former)
        fence = max(log.namespace.grants["Cart"].fences)
        self.granted.append((at, log.cluster, log.cluster.life, fence))
        self.access(*self.granted[-1], "known")
        self.try_all_tokens("known")
        self.try_all_tokens(f"new to {name} of {log.cluster.life}")

    def check_lease_wait(self, log: Log, former: tuple[int, ...]) -> None:
        """Check that no slot is granted until the other cluster's leases have expired."""
        pending = log.namespace.grants["Cart"].pending
        waiting = all(set(former) & set(pending.get(slot, ())) for slot in range(log.namespace.slots))
        if not waiting:
            text = f"every slot must wait for the other cluster's leases {former}, but the slots wait for {pending}"
            raise PropertyViolation("SingleActivation", text)
        log.apply(RemoveTombstones("shop", former))

    def try_all_tokens(self, actor: str) -> None:
        """Access an actor with every token that was ever granted."""
        for granted in self.granted:
            self.access(*granted, actor)

    def access(self, at: ModeledStore, cluster: Cluster, life: int, fence: int, actor: str) -> None:
        """Load and commit. Only rejections for another cluster's ownership count, not those of stale tokens."""
        key = ActorKey("shop", "Cart", actor)
        version = run_sync(at.store.load(key, 0)).version
        for access in (
            lambda: run_sync(at.store.load(key, fence)),
            lambda: run_sync(at.store.commit(Commit(key, b"", expected_version=version, fence=fence))),
        ):
            try:
                access()
                accepted = True
            except StaleFenceError as error:
                accepted = not isinstance(error, StoreTakenError)
            agree(
                "StoreHasOneCluster", f"token {fence} accepted", accepted, StoreHasOneCluster(at.model, cluster, life)
            )

    @precondition(lambda self: self.logs)
    @rule(data=st.data())
    def operator_allows_takeover(self, data: Any) -> None:
        log = self.draw_cluster(data)
        assert log.apply(TakeStore("shop"))
        log.cluster.allow_takeover()

    @precondition(lambda self: self.granted)
    @rule(
        data=st.data(),
        generation=st.sampled_from((1 << 29, (1 << 30) - 1, (1 << 31) - 2, (1 << 31) - 1))
        | st.integers(0, (1 << 31) - 1),
        rest=st.integers(0, (1 << 32) - 1),
    )
    def record_is_overwritten(self, data: Any, generation: int, rest: int) -> None:
        """Overwrite the record, as an operator or a rogue host could. The next owner must still be able to work."""
        at = data.draw(st.sampled_from([each for each in self.places if each.model.owner]), label="store")
        ownership = at.store._ownerships["shop"]
        # Otherwise a former cluster could have this generation or a later one, and regain the store. The current
        # record cannot rule that out, because generations wrap around.
        assume(generation > max(fence >> 32 for place, _, _, fence in self.granted if place is at))
        self.unknown += 1
        at.store._ownerships["shop"] = evolve(ownership, owner=f"nobody {self.unknown}", fence=generation << 32 | rest)
        at.model.owner = Cluster()
        self.try_all_tokens("known")

    @precondition(lambda self: self.granted)
    @rule(data=st.data())
    def store_fails_over(self, data: Any) -> None:
        at = data.draw(st.sampled_from([each for each in self.places if each.model.owner]), label="store")
        ownership = at.store._ownerships["shop"]
        self.failovers += 1
        at.store._ownerships["shop"] = evolve(
            ownership, owner=f"{ownership.owner.partition(FAILOVER)[0]}{FAILOVER}{self.failovers}"
        )
        at.model.failed_over = True

    @invariant()
    def aimed(self) -> None:
        self.aim("lives", self.unknown + sum(log.cluster.life for log in self.logs))


TestStores = pytest.mark.slow(StoreMachine.TestCase)
TestStores.settings = settings(stateful_step_count=25)
