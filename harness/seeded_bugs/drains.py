"""Bugs of automatic drains."""

import pytest

from callboard.core.hosts import auto_drain
from callboard.core.hosts.auto_drain import DrainPolicy
from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.leader import LeaderProtocol
from callboard.core.state.slot_records import HostFault
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


def _ignore_faults(patched: pytest.MonkeyPatch, *ignored: HostFault) -> None:
    find_faults = DrainPolicy._find_faults

    def find_others(self: DrainPolicy, name: str) -> tuple[HostFault, ...]:
        return tuple(each for each in find_faults(self, name) if each not in ignored)

    patched.setattr(DrainPolicy, "_find_faults", find_others)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def unreachable_hosts_keep_slots(patched: pytest.MonkeyPatch) -> None:
    """The leader ignores the witnesses of an unreachable port."""
    _ignore_faults(patched, HostFault.PORT)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def hosts_without_store_keep_slots(patched: pytest.MonkeyPatch) -> None:
    """The leader ignores a host's report about its state store."""
    _ignore_faults(patched, HostFault.STORE)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def hosts_without_lease_keep_slots(patched: pytest.MonkeyPatch) -> None:
    """The leader ignores that a host's lease keeps lapsing."""
    _ignore_faults(patched, HostFault.LEASE)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def one_passing_probe_readmits(patched: pytest.MonkeyPatch) -> None:
    """A flapping host counts as healthy as soon as a probe passes."""
    patched.setattr(auto_drain, "RECOVERY_PERIODS", 1)


@bug("DrainsWithinLimits", needs=Scope.CLUSTER)
def shared_faults_drain_hosts(patched: pytest.MonkeyPatch) -> None:
    """The leader drains hosts although all others have the same fault."""
    patched.setattr(DrainPolicy, "_is_free_of", lambda *_: True)


@bug("DrainsWithinLimits", needs=Scope.CLUSTER)
def one_witness_drains_a_host(patched: pytest.MonkeyPatch) -> None:
    """One host's failed pings suffice for a drain."""
    patched.setattr(auto_drain, "WITNESSES", 1)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def readmissions_do_not_back_off(patched: pytest.MonkeyPatch) -> None:
    """Every drain of a host ends as quickly as its first."""
    patched.setattr(auto_drain, "DOUBLINGS_MAX", 0)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def drained_hosts_keep_busy_actors(patched: pytest.MonkeyPatch) -> None:
    """The grace period for the turns of a drained host never ends."""
    patched.setattr(HostProtocol, "_is_drained_but_busy", lambda _self: False)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def unresponsive_hosts_keep_their_lease(patched: pytest.MonkeyPatch) -> None:
    """The leader keeps renewing the lease of a drained host whose release does not arrive."""
    patched.setattr(LeaderProtocol, "_is_unresponsive", lambda _self, _known: False)
