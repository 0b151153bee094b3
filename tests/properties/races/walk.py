"""Plays random scripts on every race machine (`make properties ONLY=races`)."""

from collections import Counter
from random import Random

from harness.checkers.violation import PropertyViolation
from tests.properties.races.calls import OneStream, Redirections
from tests.properties.races.consensus import Candidates, EtcdCalls, Reads
from tests.properties.races.etcd_log import EtcdLog
from tests.properties.races.hosts import Lifecycles
from tests.properties.races.lost_grants import LostGrants
from tests.properties.races.runtime import Accesses, HeldGrants, Saves, Turns
from tests.properties.races.server import Changes, HostStreams, Proposals, Watches
from tests.properties.races.sidecars import Sidecars
from tests.properties.races.streams import Streams
from tests.support.races.machine import SCRIPT_BYTES, Machine, play, shrink_script

MACHINES: tuple[type[Machine], ...] = (
    *(OneStream, Redirections),
    *(Reads, EtcdCalls, Candidates, EtcdLog),
    *(Lifecycles, LostGrants, Saves, Accesses, Turns, HeldGrants),
    *(Proposals, Changes, HostStreams, Watches, Sidecars, Streams),
)


def walk_races(seed: int) -> Counter[str]:
    """Play one script on one machine. Raises PropertyViolation, with the steps that the violation needs."""
    machine, script = MACHINES[seed % len(MACHINES)], Random(f"races {seed}").randbytes(SCRIPT_BYTES)
    try:
        play(machine, script)
    except PropertyViolation as violation:
        raise shrink_script(machine, script, violation) from None
    return Counter({machine.__name__: 1})
