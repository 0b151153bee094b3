"""Records of native namespaces (policies `eventual` and `exclusive`): hosts, slots, rights, tombstones, settings.

Rules S1 to S6 of the module ExclusiveHandoff in tla/ say what happens to them; `slot_membership` implements those.
All records are immutable values. Equal tables of several actor types are one object.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from enum import StrEnum
from typing import Final

from attrs import Factory, field, frozen
from attrs.validators import ge, le

from callboard.core.state.versions import Policy, Version

NOBODY = 0
"""Owner of a slot that no host may have: incarnation numbers begin at 1."""

SLOT_BITS_MIN = 4
SLOT_BITS_MAX = 16
SLOT_BITS_DEFAULT = 10

WEIGHT_DEFAULT = 100
WEIGHT_MAX = 10_000

LEASE_MS_MAX = 86_400_000
"""The longest lease of a host. A cluster that takes over the state store of another one waits for so long at most."""

PARTS_PER_MILLION = 1_000_000
_HASH_BYTES = 8
_KEPT_TYPES_MAX = 4096
_number: Final = int.from_bytes
"""Big-endian by default; looked up once."""


def slot_of(actor_type: str, actor_id: str, slot_bits: int) -> int:
    """The slot of an actor among 2^slot_bits: the same everywhere, for ever (BLAKE2b, keyed by the type)."""
    hashed = _KEYED[actor_type]()
    try:
        hashed.update(actor_id.encode())
    except UnicodeEncodeError:  # half a surrogate pair: no text, but an id like any other
        hashed.update(actor_id.encode("utf-8", "surrogatepass"))
    return _number(hashed.digest()) >> (8 * _HASH_BYTES - slot_bits)


class _KeyedHashes(dict[str, Callable[[], "hashlib.blake2b"]]):
    """Hash functions that have read an actor type already. They are kept, because making one takes longer than a
    hash."""

    def __missing__(self, actor_type: str) -> Callable[[], hashlib.blake2b]:
        if len(self) >= _KEPT_TYPES_MAX:
            self.clear()
        key = hashlib.blake2b(actor_type.encode("utf-8", "surrogatepass"), digest_size=16).digest()
        self[actor_type] = hashlib.blake2b(digest_size=_HASH_BYTES, key=key).copy
        return self[actor_type]


_KEYED = _KeyedHashes()


@frozen
class StoreOwnership:
    """A state store accepts only fences of one generation, that of `fence`, for the actors of one namespace.

    `owner`: token of the placement cluster's life that took the store; empty if none has yet, then `fence` is the
    highest that any actor there has. `lease_ms`: the longest lease that hosts of the owner may hold, 0 if not known.
    """

    owner: str = ""
    fence: int = 0
    lease_ms: int = 0


@frozen
class OwnedStore:
    """A state store that a namespace has taken. Hosts set `floor` there in place of the one of `former_owner`."""

    store_id: str
    floor: StoreOwnership
    former_owner: str = ""


@frozen
class HostRecord:
    """A native host's description of itself, as it stands in the log.

    `address` is "host:port" where it answers calls. `actor_types` and `labels` are sorted and distinct. `weight` is
    its share relative to other hosts. `process` is a random token that the process draws for each incarnation: another
    one under the same name is another incarnation. The token is a secret of that process and the replicas, and proves
    that a message comes from the incarnation: tables, answers to others and logs never have it. `store_id` is the
    identity of the store that keeps its actors' state, empty if it has none. `store_floor` is what the host found there
    before it joined. `leaving`: the host stops once others have its actors.

    `carried`: all other fields of `HostDescription` (spec/protos/host.proto), encoded. The core does not read them. So
    replicas of different versions have the same state, and a new field for operators changes nothing here.
    """

    name: str
    address: str
    actor_types: tuple[str, ...]
    process: str = field(repr=False)
    labels: tuple[tuple[str, str], ...] = ()
    weight: int = WEIGHT_DEFAULT
    store_id: str = ""
    store_floor: StoreOwnership | None = None
    leaving: bool = False
    carried: bytes = b""


@frozen
class HostMember:
    """A native host in the replicated state. `incarnation` is issued by the state machine and never used twice."""

    host: HostRecord
    incarnation: int

    @property
    def name(self) -> str:
        return self.host.name


@frozen
class HostMark:
    """An operator's orders for a host name; they outlive the host's incarnations.

    `cordoned`: gets no slots that it does not have. `draining`: gives up all slots that others can take. `weight`
    replaces the host's own.
    """

    name: str
    cordoned: bool = False
    draining: bool = False
    weight: int | None = None

    @property
    def is_default(self) -> bool:
        """Whether the mark orders nothing, so that the state can forget it."""
        return not self.cordoned and not self.draining and self.weight is None


class HostFault(StrEnum):
    """Why a running host cannot serve. A fault may cause those after it."""

    CPU = "cpu"
    LEASE = "lease"
    STORE = "store"
    PORT = "port"


def describe_fault(fault: str) -> str:
    """Return a clause about a host with this `HostFault`, which may be one of a newer release."""
    descriptions: dict[str, str] = {
        HostFault.CPU: "its event loop is starved of CPU",
        HostFault.LEASE: "it cannot renew its lease in time",
        HostFault.STORE: "its link to the state store is down or slow",
        HostFault.PORT: "its port is unreachable or slow",
    }
    return descriptions.get(fault, f"it has fault {fault!r}")


@frozen
class AutoDrain:
    """The leader's drain of a host name. It is independent of the operator's `HostMark`.

    Attributes:
        count: The host's drains in a row, which set the backoff. In a command, 0 deletes the record.
        is_active: False once the host is readmitted.
    """

    name: str
    fault: HostFault
    count: int = 1
    is_active: bool = True


FORMER_LIFE = "(earlier hosts)"
"""Name of the tombstone that stands for all hosts of a former life of a namespace: of a restored backup, of a memory
engine that was started again, of another cluster that used the state store. They may still hold leases, so that every
slot waits for them once."""


@frozen
class Tombstone:
    """A removed incarnation that is not yet known to be gone.

    `lease_ms`: only of the tombstone that stands for hosts of another cluster, the longest lease that they may hold.
    `process`: the incarnation's token, by which a leader knows its farewell; empty for `FORMER_LIFE`.
    """

    name: str
    reason: str = ""
    lease_ms: int = 0
    process: str = field(default="", repr=False)


class Cause(StrEnum):
    """Why a host is no member any more."""

    LEFT = "left"
    REMOVED = "removed"
    """By an operator's command."""
    SILENT = "silent"
    OVERDUE = "overdue"
    CRASHED = "crashed"
    """`callboard run` or `callboard dev` sent the farewell of the dead process."""
    REPLACED = "replaced"
    """Another process joined under the host's name."""


@frozen
class Departure:
    """The removal of one incarnation. `at_s`: seconds since 1970."""

    at_s: int
    incarnation: int
    cause: Cause


@frozen
class HostHistory:
    """When a host of one name joined last, in seconds since 1970, at which address, and its departures, the oldest
    first (see `host_history`)."""

    address: str
    joined_s: int
    departures: tuple[Departure, ...] = ()


@frozen
class SlotTable:
    """Owners of the slots of one actor type: incarnations, and the wire version of each slot's last change of owner."""

    owners: tuple[int, ...]
    since: tuple[int, ...]


@frozen
class SlotGrants:
    """Fences and earlier owners of one actor type's slots. Only policy `exclusive` has them.

    `fences`: of the right that the present owner may get. `pending`: by slot, earlier owners not yet confirmed clear,
    ascending; slots without any are left out.
    """

    fences: tuple[int, ...]
    pending: dict[int, tuple[int, ...]] = Factory(dict)


@frozen
class HandoffSettings:
    """Times of one namespace, in milliseconds of a host's or a leader's clock. They are fixed when it is created.

    They are part of the replicated state, because a leader must wait for leases that its predecessor gave.

    `lease_ms`: how long after sending a renewal that was answered a host may serve.
    `drain_ms`: how long running turns may take before the end of a lease until they are cancelled. Turns of moved slots
    have this time too under policy `eventual`, where no host retains actors.
    `margin_ms`: from the cancellation to the shut gate.
    `tick_ms`: how long the leader collects renewals before it confirms its leadership and answers them.
    `rate_error_ppm`: bound of each clock's rate error against real time (rho), in parts per million.
    `failure_timeout_ms`: a member not heard of for so long is removed.
    `max_isolation_ms`: under policy `eventual`, a host without contact for so long stops serving; 0 for never.
    """

    lease_ms: int = field(default=6000, validator=ge(1))
    drain_ms: int = field(default=1500, validator=ge(0))
    margin_ms: int = field(default=500, validator=ge(0))
    tick_ms: int = field(default=500, validator=ge(1))
    rate_error_ppm: int = field(default=10_000, validator=[ge(0), le(500_000)])
    failure_timeout_ms: int = field(default=7000, validator=ge(1))
    max_isolation_ms: int = field(default=0, validator=ge(0))

    @property
    def leave_ms(self) -> int:
        """The longest time for which turns of lost slots go on, also in a host that leaves."""
        return self.drain_ms + self.margin_ms

    def wait_ms(self, lease_ms: int = 0) -> int:
        """Return how long a leader waits, on its own clock, until the last lease of a silent incarnation has run out.
        `lease_ms`: of that incarnation, if it is longer than the namespace's.

        The rule of module Leases: lease x (1 + rho) / (1 - rho), rounded up, and one unit of the clock reading.
        """
        fast, slow = PARTS_PER_MILLION + self.rate_error_ppm, PARTS_PER_MILLION - self.rate_error_ppm
        return -(-max(self.lease_ms, lease_ms) * fast // slow) + 1

    def find_problem(self, policy: Policy = Policy.EXCLUSIVE) -> str | None:
        """Return why these times cannot work together, with the arithmetic, or None."""
        needed = self.drain_ms + self.margin_ms + 2 * self.tick_ms
        if policy is not Policy.EXCLUSIVE:
            if 0 < self.max_isolation_ms <= needed:
                return (
                    f"max isolation {self.max_isolation_ms} ms is not above drain {self.drain_ms} + margin "
                    f"{self.margin_ms} + 2 x tick {self.tick_ms} = {needed} ms: hosts would stop admitting between two "
                    "heartbeats"
                )
            if self.failure_timeout_ms <= 2 * self.tick_ms:
                return (
                    f"failure timeout {self.failure_timeout_ms} ms is not above two ticks of {self.tick_ms} ms: "
                    "one late heartbeat would remove a host"
                )
            return None
        if self.lease_ms > LEASE_MS_MAX:
            return f"lease {self.lease_ms} ms is above the longest, {LEASE_MS_MAX} ms"
        if self.lease_ms <= needed:
            return (
                f"lease {self.lease_ms} ms is not above drain {self.drain_ms} + margin {self.margin_ms} "
                f"+ 2 x tick {self.tick_ms} = {needed} ms: hosts would stop admitting between two renewals"
            )
        if self.failure_timeout_ms < self.wait_ms():
            return (
                f"failure timeout {self.failure_timeout_ms} ms is below the lease wait of {self.wait_ms()} ms "
                f"(lease {self.lease_ms} ms, clock rate error {self.rate_error_ppm} ppm)"
            )
        return None


@frozen
class HostNamespace:
    """One namespace of native hosts.

    `fence` is the newest fence given: every command that raises fences takes the next number for all slots that it
    raises, in the same form as versions (generation in the high 32 bits). `members`, `marks` and `history` are
    by host name, `tombstones` by incarnation, `tables` and `grants` by actor type; all sorted by key. A type's table
    stays when its last host leaves, because its fences must go on rising. `stores`: those that the namespace has taken,
    at the end the one that its hosts use. `restored_store_id`: its store in the backup that it was restored from.
    `cluster_id`: that of the replicated state, which cannot change while it has a namespace. `may_take_store`: an
    operator has allowed the namespace to take its next store from another cluster.
    """

    policy: Policy
    version: Version
    slot_bits: int = SLOT_BITS_DEFAULT
    settings: HandoffSettings = Factory(HandoffSettings)
    fence: int = 0
    members: dict[str, HostMember] = Factory(dict)
    marks: dict[str, HostMark] = Factory(dict)
    tombstones: dict[int, Tombstone] = Factory(dict)
    tables: dict[str, SlotTable] = Factory(dict)
    grants: dict[str, SlotGrants] = Factory(dict)
    stores: tuple[OwnedStore, ...] = ()
    history: dict[str, HostHistory] = Factory(dict)
    restored_store_id: str = ""
    cluster_id: str = ""
    may_take_store: bool = False
    drains: dict[str, AutoDrain] = Factory(dict)

    @property
    def store_id(self) -> str:
        """The store in which the namespace has its state; empty if it has none."""
        return self.stores[-1].store_id if self.stores else self.restored_store_id

    @property
    def slots(self) -> int:
        """Slots of each actor type."""
        return 1 << self.slot_bits

    def get_drain_fault(self, name: str) -> HostFault | None:
        """Return the fault for which a host is drained automatically, or None."""
        drain = self.drains.get(name)
        return drain.fault if drain is not None and drain.is_active else None

    def find_member(self, incarnation: int) -> HostMember | None:
        """The member that is this incarnation, if it is one."""
        for member in self.members.values():
            if member.incarnation == incarnation:
                return member
        return None


@frozen
class HighWaterMark:
    """The highest numbers of a deleted namespace: one created again under the name starts above them."""

    version: Version = Factory(Version)
    fence: int = 0
