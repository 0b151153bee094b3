"""Hypothesis drives a whole cluster, to test that membership is CP and that placement converges.

The replicas, Raft, hosts and routers are the production code. The network, disks, clocks and Dapr sidecars are
simulated. Hosts use the `exclusive` or `eventual` policy, and sidecars use `barrier` in a second namespace. Throughout,
the fault suite's clients watch tables and send joins, leaves, removals and reads to every replica.

Each rule starts something and lets `then_ms` pass. It does not wait for the result, so the next rule can interrupt it.
The steps determine the run: a printed counterexample can be pasted into a test, as in test_cluster.py.
"""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import ExitStack

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from callboard.core.state.versions import Policy
from tests.properties.cluster import checks
from tests.properties.cluster.simulation import SIDECARS, Cluster

# Rules name roles instead of processes, so that a step keeps its meaning when shrinking deletes earlier steps.
FOLLOWERS = ["first follower", "last follower"]
REPLICAS = ["leader", *FOLLOWERS]
HOSTS = ["first host", "last host"]
MEMBERS = [*HOSTS, "first sidecar", "last sidecar"]
CLIENTS = [*MEMBERS, "last router"]

replicas, hosts, members, clients = map(st.sampled_from, (REPLICAS, HOSTS, MEMBERS, CLIENTS))
peers = st.sampled_from(["replicas", "everyone", "first follower"])
# Simultaneously, in the middle of a commit, within an election timeout, and after an election.
delays = st.sampled_from([0, 3, 300, 1200])
# Too short to notice, long enough for an election, and long enough for a lease to expire.
durations = st.sampled_from([50, 1200, 3000])


class ClusterMachine(RuleBasedStateMachine):
    """Starts with a converged cluster of two hosts, a router, a sidecar, and a watch on each replica."""

    def __init__(self) -> None:
        super().__init__()
        self.resources = ExitStack()
        self.exercised: Counter[str] = Counter()

    @initialize(
        policy=st.sampled_from(["eventual", "exclusive"]),
        replicas=st.sampled_from([3, 3, 3, 5]),
        seed=st.integers(0, 99),
    )
    def start(self, policy: str, replicas: int, seed: int) -> None:
        """The seed determines latencies, clock drift, election timeouts and the clients' requests."""
        self.cluster = self.resources.enter_context(Cluster.open(Policy(policy), replicas, seed))
        checks.check_convergence(self.cluster)

    # Membership and placement

    @rule(kind=st.sampled_from(["host", "router"]) | st.sampled_from(list(SIDECARS)), then_ms=delays)
    def join(self, kind: str, then_ms: int) -> None:
        self.cluster.run(self.cluster.join(kind), then_ms)

    @rule(member=members, then_ms=delays)
    def leave(self, member: str, then_ms: int) -> None:
        self.cluster.run(self.cluster.leave(member), then_ms)

    @rule(member=members, then_ms=delays)
    def crash(self, member: str, then_ms: int) -> None:
        self.cluster.run(self.cluster.crash(member), then_ms)

    @rule(host=hosts, then_ms=delays)
    def remove(self, host: str, then_ms: int) -> None:
        """An operator removes a running host, which may still hold a lease."""
        self.cluster.run(self.cluster.remove(host), then_ms)

    @rule(host=hosts, weight=st.sampled_from([300, 30]), then_ms=delays)
    def reweight(self, host: str, weight: int, then_ms: int) -> None:
        self.cluster.run(self.cluster.mark(host, "weight", weight), then_ms)

    @rule(host=hosts, then_ms=delays)
    def drain(self, host: str, then_ms: int) -> None:
        self.cluster.run(self.cluster.mark(host, "draining", True), then_ms)

    @rule(away_from=hosts, then_ms=delays)
    def move(self, away_from: str, then_ms: int) -> None:
        """An operator moves an actor to another host, with the same swap that the balancer makes."""
        self.cluster.run(self.cluster.move(away_from), then_ms)

    @rule(lease_ms=st.sampled_from([5000, 3000]), then_ms=delays)
    def lengthen_lease(self, lease_ms: int, then_ms: int) -> None:
        """The lease starts at 2 s. A request to shorten it, or under `eventual`, is rejected."""
        self.cluster.run(self.cluster.lengthen_lease(lease_ms), then_ms)

    @rule(at=replicas, then_ms=delays)
    def read(self, at: str, then_ms: int) -> None:
        """Concurrent linearizable reads at one replica, each sent as soon as the leader has answered a write."""
        self.cluster.run(self.cluster.read(at), then_ms)

    # Faults

    @rule(replica=st.sampled_from([*REPLICAS, "replicas"]), down_ms=durations, then_ms=delays)
    def restart(self, replica: str, down_ms: int, then_ms: int) -> None:
        """One replica or all lose power. Logs are short, so one that falls behind has to install a snapshot."""
        self.cluster.run(self.cluster.restart(replica, down_ms), then_ms)

    @rule(to=st.sampled_from(FOLLOWERS), then_ms=delays)
    def hand_over(self, to: str, then_ms: int) -> None:
        """The leader asks a follower to take over."""
        self.cluster.run(self.cluster.hand_over(to), then_ms)

    @rule(node=replicas | clients, for_ms=durations, then_ms=delays)
    def pause(self, node: str, for_ms: int, then_ms: int) -> None:
        self.cluster.run(self.cluster.pause(node, for_ms), then_ms)

    @rule(replica=replicas, away_from=peers, then_ms=delays)
    def partition(self, replica: str, away_from: str, then_ms: int) -> None:
        self.cluster.run(self.cluster.partition(replica, away_from), then_ms)

    @rule(replica=replicas, to=peers, latency_ms=st.sampled_from([40, 80, 160]), then_ms=delays)
    def slow_link(self, replica: str, to: str, latency_ms: int, then_ms: int) -> None:
        self.cluster.run(self.cluster.slow_link(replica, to, latency_ms), then_ms)

    @rule(client=clients, then_ms=delays)
    def isolate(self, client: str, then_ms: int) -> None:
        self.cluster.run(self.cluster.partition(client, "everyone"), then_ms)

    @rule(client=clients, to=replicas, then_ms=delays)
    def reconnect(self, client: str, to: str, then_ms: int) -> None:
        """A client loses its connections and can reach only one replica, which may be lagging."""
        self.cluster.run(self.cluster.reconnect(client, to), then_ms)

    @rule(then_ms=delays)
    def heal(self, then_ms: int) -> None:
        self.cluster.run(self.cluster.heal(), then_ms)

    @rule(ms=durations)
    def wait(self, ms: int) -> None:
        self.cluster.wait(ms)

    # Properties

    @invariant()
    def one_owner(self) -> None:
        if self.cluster.world.plan.policy is Policy.EXCLUSIVE:
            checks.check_one_owner(self.cluster)
            checks.check_store_covers_leases(self.cluster)

    def check_end(self) -> None:
        """Heal. Placement must converge, follow further changes and stay converged. Membership must have been CP."""
        self.one_owner()  # replays skip invariants, and a joining host would repair the store's record
        self.cluster.end_faults()
        # Check before the joins too: a new table would repair a client that missed the previous one.
        checks.check_convergence(self.cluster)
        self._fail_over()
        self.cluster.run(self.cluster.join("host"))
        self.cluster.run(self.cluster.join("sidecar"))
        checks.check_convergence(self.cluster, lasting=True)
        # Only a read reveals an eviction or a lost write, so the history cannot be judged earlier.
        self.cluster.read_final_state()
        checks.check_membership_is_cp(self.cluster)
        self.one_owner()

    def _fail_over(self) -> None:
        """Lose one more host after the recovery. Settings that the steps have changed matter only in a failover."""
        namespace = self.cluster.world.namespace()
        if namespace is not None and namespace.policy is Policy.EXCLUSIVE:
            self.isolate("first host", then_ms=namespace.settings.failure_timeout_ms + 300)
            self.heal(then_ms=0)

    def teardown(self) -> None:
        with self.resources:
            if sys.exception() is None:  # do not hide a failure behind its consequences
                self.check_end()
                self.exercised.update(checks.count_exercised(self.cluster))


ClusterMachine.TestCase.settings = settings(stateful_step_count=25)
