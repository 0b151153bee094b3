"""Messages between native hosts and the leader of their namespace.

`LeaderProtocol` (leader.py) follows rules L1 to L5 of tla/handoff in one leader epoch, `HostProtocol` (host.py) rules
H1 to H8 in one incarnation of a host. `Connection` (connection.py) lives as long as the host's process.

A host numbers its connections 1, 2, 3 ... over the life of its process, one for each stream that it opens. Messages of
one connection arrive in order or not at all. Those of different connections may overtake each other, and only the
newest connection of an incarnation counts. A stream id names the path from this leader to a connection.

Under policy `eventual` there are no grants, fences or leases: renewals are heartbeats, and their answers end isolation.
"""

from __future__ import annotations

from attrs import field, frozen
from attrs.validators import ge

from callboard.core.state.slot_records import HandoffSettings, HostFault, HostRecord, StoreOwnership
from callboard.core.state.versions import Policy

NO_INCARNATION = 0
"""In a hello: the process has not got an incarnation yet."""


@frozen
class Tick:
    """Time has passed. Due when `next_deadline_ms` says so; harmless at any other time. For both sides."""


@frozen
class SlotRun:
    """Consecutive slots of one actor type."""

    actor_type: str
    first: int
    count: int


@frozen
class HeldSpan:
    """Consecutive slots of one actor type with the same `since` and fence: held, granted or asked for again.

    `without`: actors of a single slot that the right does not cover yet, because an earlier owner retains them. A grant
    names the incarnation of that owner for each of them in `retained_by`; 0 if it is not known.
    """

    actor_type: str
    first: int
    count: int
    since: int
    fence: int
    without: tuple[str, ...] = ()
    retained_by: tuple[int, ...] = field(default=(), eq=False)


@frozen
class RetainedActors:
    """Actors of one slot whose last turns still run on a host that has released the rest of the slot. No ids: none."""

    actor_type: str
    slot: int
    actor_ids: tuple[str, ...]


# -- messages of hosts -----------------------------------------------------------------------------------


@frozen
class Hello:
    """First message of a connection; repeated by the host until it is welcomed.

    `incarnation`: NO_INCARNATION, or the one that the process has. `have_version`, `have_digest`: of the installed
    table (0 and empty for none). `by_relay`: a relay repeats it to a new leader; such a hello never creates a member.
    `cluster_id`: the cluster that the host means; empty before it has reached one.
    """

    namespace: str
    policy: Policy
    host: HostRecord
    incarnation: int = NO_INCARNATION
    connection: int = field(default=1, validator=ge(1))
    have_version: int = 0
    have_digest: bytes = b""
    by_relay: bool = False
    cluster_id: str = ""


WITNESSES = 2
"""How many peers each host probes, and how many witnesses it takes to call a port unreachable."""


@frozen
class HealthReport:
    """The results of a host's last probes.

    Attributes:
        faults: The host's own.
        reached: The peers whose ports answered, by name.
        unreached: The peers whose ports did not.
        is_overloaded: The application's own work delays the event loop.
    """

    faults: tuple[HostFault, ...] = ()
    reached: tuple[str, ...] = ()
    unreached: tuple[str, ...] = ()
    is_overloaded: bool = False


@frozen
class Renewal:
    """Asks the leader to renew the lease, and reports what the host holds.

    `number` rises over the life of the incarnation; the answer echoes it. `epoch`: of the newest leader heard.
    `version`: of the installed table. With `base_number` 0 the host holds exactly `taken` and `retained`. Otherwise it
    reports what has changed since the renewal of that number on this connection: without `dropped`, with `taken` and
    `retained`, which replace slot by slot. The host has released all other slots up to `version`. `requests`: slots
    whose right ended with its lease, with the last fence. `leaving`: an orderly stop.
    """

    number: int
    incarnation: int
    connection: int
    epoch: int
    version: int
    base_number: int = 0
    taken: tuple[HeldSpan, ...] = ()
    dropped: tuple[SlotRun, ...] = ()
    requests: tuple[HeldSpan, ...] = ()
    leaving: bool = False
    retained: tuple[RetainedActors, ...] = ()
    health: HealthReport = field(factory=HealthReport)


@frozen
class Deregistration:
    """The last message of an incarnation, which holds nothing and will never admit a call again.

    `process` is the incarnation's token (`HostRecord.process`), which proves that the farewell is its own. It may
    be empty on a stream whose hello gave the token. `has_crashed`: the process is dead, and its parent sends this.
    """

    incarnation: int
    process: str = field(default="", repr=False)
    has_crashed: bool = False


@frozen
class TableRequest:
    """The installed table is not the one that a delta started from, or its digest was wrong: send a snapshot."""

    incarnation: int
    have_version: int


# -- messages of leaders ---------------------------------------------------------------------------------


@frozen
class Welcome:
    """The host is a member as `incarnation`. Tables follow. The host sets `store_floor` in its state store, unless it
    found that floor there, before it takes in its first welcome."""

    incarnation: int
    epoch: int
    policy: Policy
    slot_bits: int
    settings: HandoffSettings
    store_floor: StoreOwnership | None = None
    cluster_id: str = ""


@frozen
class RenewalReply:
    """The lease runs from when renewal `number` was sent. `version` is the newest of the tables.

    `holding_known`: the leader knows what the host holds, as of that renewal; else it asks for a full report.
    `leaves`: the tables up to `version` take from this host what others can have, because it leaves. `cancel`: actors
    that have moved, by type and id, whose last turns here an operator cancels. `drained_for`: the `HostFault` for which
    the host is drained automatically, if any.
    """

    number: int
    incarnation: int
    epoch: int
    version: int
    holding_known: bool
    grants: tuple[HeldSpan, ...] = ()
    leaves: bool = field(kw_only=True)
    cancel: tuple[tuple[str, str], ...] = field(default=(), kw_only=True)
    drained_for: str = field(default="", kw_only=True)


@frozen
class Grants:
    """Earlier owners have released these slots: `incarnation`, their owner, may serve them.

    `drained_for`: as in `RenewalReply`. Without grants, it informs a drained host whose lease is not renewed.
    """

    incarnation: int
    epoch: int
    grants: tuple[HeldSpan, ...]
    drained_for: str = ""


@frozen
class Gone:
    """The incarnation is no member any more and never will be. `replaced`: another process has its name.
    `awaits_deregistration`: the leader has no farewell of it, so that its slots wait for the end of its lease."""

    incarnation: int
    text: str
    replaced: bool = False
    awaits_deregistration: bool = False
