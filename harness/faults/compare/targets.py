"""The systems that `make compare` measures."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from attrs import frozen

from callboard.core.state.versions import Policy
from harness.cluster.processes import Cluster
from harness.dapr.placement import DaprCluster

PARTITION, PAUSE, CRASH = FAULTS = ("host partitioned", "leader paused, host joins", "host crashed")


@frozen
class Target:
    """Adapts a placement service to the experiment.

    Attributes:
        name: The label in the results, and the name of the directory for logs.
        policy: Selects the hosts: simulated Dapr sidecars for `barrier`, otherwise Python hosts.
        counterexamples: By fault, the TLC config that shows how two owners arise. Two owners under any other fault
            fail the command.
        make_cluster: Returns three replicas, not yet started, that keep their files in the given directory.
    """

    name: str
    policy: Policy
    counterexamples: Mapping[str, str]
    make_cluster: Callable[[Path], Cluster] = lambda directory: Cluster(directory=directory)


def list_targets(dapr_binary: Path | None) -> list[Target]:
    """Return callboard under each policy, and Dapr's placement service if its binary is given."""
    eventual = {PARTITION: "MCEventualDissemination_BadRemovedHost", PAUSE: "MCEventualDissemination_BadDuplicate"}
    barrier = {PARTITION: "MCBarrierDissemination_BadDuplicate", PAUSE: "MCBarrierDissemination_BadLeaderChange"}
    dapr = {PARTITION: "MCUpstreamBarrier_BadDoubleActivation", PAUSE: "MCUpstreamBarrier_BadLeaderForgets"}
    targets = [
        Target("exclusive", Policy.EXCLUSIVE, {}),
        Target("eventual", Policy.EVENTUAL, eventual),
        Target("barrier", Policy.BARRIER, barrier),
    ]
    if dapr_binary:
        targets.append(Target("Dapr", Policy.BARRIER, dapr, partial(DaprCluster, dapr_binary)))
    return targets
