"""The systems that `make compare` measures."""

from collections.abc import Callable, Mapping, Sequence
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
        faults: The faults to inject, in the order of FAULTS.
        is_supervised: Whether the host that crashes runs under `callboard run`.
    """

    name: str
    policy: Policy
    counterexamples: Mapping[str, str]
    make_cluster: Callable[[Path], Cluster] = lambda directory: Cluster(directory=directory)
    faults: Sequence[str] = FAULTS
    is_supervised: bool = False


def list_targets(dapr_binary: Path | None) -> list[Target]:
    """Return each policy, `exclusive` under `callboard run`, and Dapr's placement service if its binary is given."""
    eventual = {PARTITION: "MCEventualDissemination_BadRemovedHost", PAUSE: "MCEventualDissemination_BadDuplicate"}
    barrier = {PARTITION: "MCBarrierDissemination_BadDuplicate", PAUSE: "MCBarrierDissemination_BadLeaderChange"}
    dapr = {PARTITION: "MCUpstreamBarrier_BadDoubleActivation", PAUSE: "MCUpstreamBarrier_BadLeaderForgets"}
    targets = [
        Target("exclusive", Policy.EXCLUSIVE, {}),
        Target("exclusive+run", Policy.EXCLUSIVE, {}, faults=(CRASH,), is_supervised=True),
        Target("eventual", Policy.EVENTUAL, eventual),
        Target("barrier", Policy.BARRIER, barrier),
    ]
    if dapr_binary:
        targets.append(Target("Dapr", Policy.BARRIER, dapr, partial(DaprCluster, dapr_binary)))
    return targets
