"""Runs the drain policy and the replicated state while hosts fail, recover and fail again."""

from collections import Counter

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from callboard.core.hosts import auto_drain
from callboard.core.hosts.auto_drain import DrainPolicy
from callboard.core.hosts.messages import HealthReport
from callboard.core.state.commands import CommitHostBatch, CreateHostNamespace
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_membership import commit_batch, create
from callboard.core.state.slot_records import HostFault, HostRecord
from callboard.core.state.versions import Policy

WITNESSES, SUSPECTS = "abcd", "xy"
"""Six hosts, so the limits allow both suspects to be drained. tests/core/state/test_drains.py covers the limits."""
FAULTS = st.sampled_from([HostFault.STORE, HostFault.PORT, HostFault.LEASE, HostFault.APPLICATION])


def list_healthy_periods() -> list[int]:
    """Return times around the present limits. Only a shrunk `RESET_PERIODS` is within reach."""
    recovery = auto_drain.RECOVERY_PERIODS
    return [0, 2, recovery - 1, recovery, 2 * recovery, min(auto_drain.RESET_PERIODS + 1, 30)]


class DrainMachine(RuleBasedStateMachine):
    """Every lasting fault causes a drain, a brief one never does, and each drain of a host doubles its probation.

    Times are in probe periods.
    """

    def __init__(self) -> None:
        super().__init__()
        state, _ = create(ReplicatedState(), CreateHostNamespace("n", Policy.EXCLUSIVE, 4))
        hosts = tuple(HostRecord(name, f"{name}:1", ("A",), name) for name in WITNESSES + SUSPECTS)
        self.state, _ = commit_batch(state, CommitHostBatch(0, "n", hosts))
        self.now_ms = 0
        self.drained = set[str]()
        self.drains = Counter[str]()
        self.change_leader()

    @rule()
    def change_leader(self) -> None:
        """Drains are replicated, but a new leader starts without evidence."""
        self.policy = DrainPolicy(self.state.host_namespaces["n"], is_enabled=True)
        self.policy.follow(self.policy.namespace, self.now_ms)
        self.faulty_for, self.healthy_for = Counter[str](), Counter[str]()

    @rule(
        faults=st.dictionaries(st.sampled_from(SUSPECTS), FAULTS, min_size=1),
        duration=st.integers(1, auto_drain.CONFIRM_PERIODS + 2),
        then_healthy=st.builds(list_healthy_periods).flatmap(st.sampled_from),
    )
    def fail(self, faults: dict[str, HostFault], duration: int, then_healthy: int) -> None:
        for present in [faults] * duration + [{}] * then_healthy:
            self.run_period(present)
            for name in SUSPECTS:
                self.check(name, faults=present)
            assert set(self.policy.drained) == self.drained, (
                f"drained: the implementation has {set(self.policy.drained)}, but the model expects {self.drained}"
            )

    def run_period(self, faults: dict[str, HostFault]) -> None:
        self.now_ms += self.policy.period_ms
        unreached = tuple(name for name in faults if faults[name] is HostFault.PORT)
        reached = tuple(name for name in SUSPECTS if name not in unreached)
        for name in WITNESSES:
            self.policy.observe(name, HealthReport(reached=reached, unreached=unreached), self.now_ms)
        for name in SUSPECTS:
            own = (faults[name],) if name in faults and name in reached else ()
            self.policy.observe(name, HealthReport(faults=own), self.now_ms)
        if changes := self.policy.decide(self.now_ms):
            self.state, _ = commit_batch(self.state, CommitHostBatch(0, "n", drains=tuple(changes)))
            self.policy.follow(self.state.host_namespaces["n"], self.now_ms)

    def check(self, name: str, faults: dict[str, HostFault]) -> None:
        self.healthy_for[name] = 0 if name in faults else self.healthy_for[name] + 1
        self.faulty_for[name] += name in faults
        if self.healthy_for[name] >= auto_drain.RECOVERY_PERIODS:
            self.faulty_for[name] = 0
        namespace = self.policy.namespace
        is_drained = namespace.members[name].incarnation not in namespace.tables["A"].owners
        is_reset = self.healthy_for[name] >= auto_drain.RESET_PERIODS
        if name in self.drained:
            probation = auto_drain.RECOVERY_PERIODS << min(self.drains[name] - 1, auto_drain.DOUBLINGS_MAX)
            has_recovered = self.healthy_for[name] >= probation
            assert is_drained != (has_recovered or is_reset), f"{name} must return after {probation} periods"
            is_reset = is_reset and not has_recovered  # a record changes only once in a period
        elif is_drained:
            assert self.faulty_for[name] >= auto_drain.CONFIRM_PERIODS, f"{name} was drained for a brief fault"
            assert namespace.get_drain_fault(name) is faults[name], (
                f"{name} was drained for {namespace.get_drain_fault(name)}, expected {faults[name]}"
            )
            self.drains[name] += 1
        else:
            assert self.faulty_for[name] <= auto_drain.CONFIRM_PERIODS, (
                f"{name} keeps its slots despite a lasting fault"
            )
        if is_reset:
            self.drains[name] = 0
        (self.drained.add if is_drained else self.drained.discard)(name)


DrainMachine.TestCase.settings = settings(stateful_step_count=12)
