"""The schedules that run a sharded service without Python hosts, and their controls."""

import shlex
import sys

from attrs import evolve

from callboard.core.state.slot_records import HandoffSettings
from harness.cluster.agents import COUNTER
from harness.faults.schedules import SERVICE_LANE, FaultSpec, Schedule, Service
from harness.faults.service.controls import MISTAKES

PYTHON_COUNTER = Service((f"{shlex.quote(sys.executable)} counter.py",), str(COUNTER))


def then(kind: str, target: str, duration_s: float, **parameters: int | str) -> FaultSpec:
    """Build a fault that begins when the previous one has healed, and every service serves again."""
    return FaultSpec(kind, 0, duration_s, SERVICE_LANE, target, parameters)


DEFAULT = Schedule(
    "services-and-agents-fail",
    70,
    0,
    (
        # Only the first violation is diagnosed, so each fault comes before those that need more rules to hold.
        then("move", "a1", 0, hold_ms=1500),  # the probe ends before the shard's deadline
        then("handoff", "a2", 0),
        then("polls", "s1", 4, mode="black_hole"),
        then("polls", "s2", 5, mode="late_replies"),
        then("move", "a3", 0, hold_ms=5000),  # the probe outlasts it, even if `release` extends it
        then("partition", "a1", 3),
        then("kill", "a2", 4),
        then("polls", "s3", 3, mode="lost_replies"),
        then("polls", "s1", 3, mode="late_requests"),
        then("pause", "s2", 4.5),
        then("kill", "s3", 0.3),  # its successor gets status 409 until the deadline
        then("pause", "a1", 4.5),
        then("pause", "a3,s3", 4.5),
        then("kill", "a1,s1", 1),
        then("kill", "leader", 1),
        then("pause", "replica-1,replica-2", 4),
    ),
    "Shards move during long requests, polls are cut and delayed, and services, agents and replicas freeze and crash",
    hosts=0,
    workloads=(),
    settle_s=40,
    service=PYTHON_COUNTER,
)
THREE_LANGUAGES = Schedule(
    "three-languages-with-tls",
    71,
    0,
    (
        *(then("handoff", agent, 0) for agent in ("a1", "a2", "a3")),
        *(then("pause", service, 4.5) for service in ("s1", "s2", "s3")),
        *(then("polls", service, 5, mode="late_replies") for service in ("s2", "s3")),
        then("kill", "s1", 1),
        then("kill", "a2", 4),
        then("pause", "a3", 4.5),
        then("kill", "leader", 2),
        then("pause", "leader", 5),
        then("partition", "a1", 3),
        then("host_removed", "a2", 4),
        then("cluster_replaced", "all", 2),
    ),
    "The counters in Python, Go and Node serve one namespace under constant writes, while services, agents and "
    "leaders freeze and crash, an agent is cut off, another is removed, and a new cluster replaces the old one",
    hosts=0,
    workloads=(),
    settle_s=90,
    has_tls=True,
    service=evolve(PYTHON_COUNTER, commands=(*PYTHON_COUNTER.commands, "go run .", "node counter.mjs")),
    application=str(COUNTER / "counter_faults"),
)
SCENARIOS = (
    DEFAULT,
    THREE_LANGUAGES,
    # The usual short lease would end before the cluster could give the shards to others.
    *(
        Schedule(
            name,
            72,
            0,
            (FaultSpec("partition", 0, 24, "network", "a1"), evolve(fault, at_s=2)),
            f"An agent is cut off, and its service still has a long lease when {what}",
            hosts=0,
            workloads=(),
            times=HandoffSettings(lease_ms=15_000, failure_timeout_ms=16_000),
            settle_s=90,
            has_tls=True,
            service=PYTHON_COUNTER,
        )
        for name, fault, what in (
            ("removed-agent-has-a-lease", then("host_removed", "a1", 20), "an operator removes the agent"),
            ("replaced-cluster-has-leases", then("cluster_replaced", "all", 0), "a new cluster replaces the old one"),
        )
    ),
)
CONTROLS = tuple(
    evolve(DEFAULT, name=name, expect=(each.checker,), finding=each.finding, service=evolve(PYTHON_COUNTER, bug=name))
    for name, each in MISTAKES.items()
)
