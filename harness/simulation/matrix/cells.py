"""The cells of the matrix."""

from collections.abc import Iterator, Sequence
from enum import StrEnum
from fnmatch import fnmatchcase

from attrs import evolve, frozen

SERVED_WITHIN_S = 15
FLAPPING_SERVED_WITHIN_S = 60
REPEAT_AFTER_S = 45
"""From a fault to its repetition: long enough for a drained host to be readmitted."""
OUTAGE_S = 20
"""The duration of a temporary fault, which is longer than every default timeout."""
SLOW = ("slow-400", "slow-1000", "slow-2500")
"""Typical delays in ms. Their round trips are below, within and above the election timeout of 1.5 to 3 s."""
MODES = ("refused", "black-hole", "drop-in", "drop-out", *SLOW, "flapping")
RESOURCES = {
    "leader": ("peers", "port", "disk", "cpu"),
    "follower": ("peers", "port", "replicas", "disk", "cpu"),
    "host": ("port", "replicas", "store", "cpu"),
}


class Group(StrEnum):
    """Determines the targets of a cell."""

    PERMANENT = "One process, permanent fault"
    TEMPORARY = f"All processes of a role, for {OUTAGE_S} s (timed from the end of the fault)"
    COMBINED = "Combined faults"
    CONTROL = "Controls"


@frozen
class ResourceFault:
    """A fault that starts at `at_s`, and stays if `for_s` is None. README.md defines the first three attributes."""

    target: str
    resource: str
    mode: str
    at_s: float = 0
    for_s: float | None = None

    def __str__(self) -> str:
        return f"{self.target}/{self.resource}/{self.mode}"


@frozen
class Cell:
    """One experiment.

    Attributes:
        changes: Planned changes, as kinds of the simulator's `Injector` with their variant (`other`).
        forbidden: Attributes of `Measurement` that must be zero, in addition to the targets of the group.
    """

    name: str
    group: Group
    faults: tuple[ResourceFault, ...] = ()
    changes: tuple[tuple[str, int], ...] = ()
    forbidden: tuple[str, ...] = ()

    @property
    def origin_s(self) -> float:
        """The time from which recovery counts: the start of a permanent fault, or the end of a temporary one."""
        return max((fault.at_s + (fault.for_s or 0) for fault in self.faults), default=0)

    @property
    def is_slow(self) -> bool:
        """Whether a process stays slow. Calls then only have to succeed, and only with at least the default timeout."""
        return any(fault.mode.startswith("slow") and fault.for_s is None for fault in self.faults)

    @property
    def is_outright(self) -> bool:
        """Whether no process is merely slow or flapping. A missed target then fails the matrix."""
        return not any(fault.mode.startswith(("slow", "flapping")) for fault in self.faults)

    @property
    def target_s(self) -> int:
        """The time within which all actors must be served."""
        return FLAPPING_SERVED_WITHIN_S if any(fault.mode == "flapping" for fault in self.faults) else SERVED_WITHIN_S

    @property
    def has_one_failed_replica(self) -> bool:
        """Whether the cell counts towards the target for cancelled turns."""
        return self.is_outright and {fault.target for fault in self.faults} in ({"leader"}, {"follower"})

    def vary(self, seed: int) -> Cell:
        """Return the experiment for a seed. With every third, some faults heal and then come back."""
        if seed % 3 or self.group is not Group.PERMANENT:
            return self
        (fault,) = self.faults
        if fault.mode not in {"refused", "black-hole"} or fault.resource == "disk":  # such a replica does not return
            return self
        return evolve(self, faults=(evolve(fault, for_s=OUTAGE_S), evolve(fault, at_s=REPEAT_AFTER_S)))


def _generate_permanent() -> Iterator[Cell]:
    for target, resources in RESOURCES.items():
        for fault in (ResourceFault(target, resource, mode) for resource in resources for mode in MODES):
            if fault.resource in {"disk", "cpu"} and fault.mode.startswith("drop"):
                continue
            name, forbidden = str(fault), ["evictions"]
            if target != "leader":
                forbidden.append("step_downs")
            if target != "host":
                forbidden.append("drains")
            yield Cell(name, Group.PERMANENT, (fault,), forbidden=tuple(forbidden))


def _generate_temporary() -> Iterator[Cell]:
    for (target, resource), modes in {
        ("all-replicas", "peers"): ("black-hole", "slow-1000"),
        ("all-replicas", "port"): ("refused", "black-hole"),
        ("all-replicas", "disk"): ("slow-1000",),
        ("all-replicas", "cpu"): ("refused", "black-hole"),
        ("all-hosts", "port"): ("black-hole",),
        ("all-hosts", "replicas"): ("black-hole", "slow-2500"),
        ("all-hosts", "store"): ("refused", "black-hole"),
        ("all-hosts", "cpu"): ("black-hole", "slow-2500"),
    }.items():
        keeps_leases = target == "all-hosts" and resource in {"port", "store"}
        for fault in (ResourceFault(target, resource, mode, for_s=OUTAGE_S) for mode in modes):
            name, forbidden = str(fault), ["moved_slots" if keeps_leases else "drains"]
            yield Cell(name, Group.TEMPORARY, (fault,), forbidden=tuple(forbidden))


def _generate_combined() -> Iterator[Cell]:
    def combine(name: str, *faults: ResourceFault, forbidden: Sequence[str] = ()) -> Cell:
        return Cell(f"combined/{name}", Group.COMBINED, faults, forbidden=("evictions", *forbidden))

    yield combine("slow-leader", *(ResourceFault("leader", resource, "slow-1500") for resource in ("peers", "port")))
    yield combine(
        "slow-quorum", ResourceFault("all-replicas", "peers", "slow-600", for_s=OUTAGE_S), forbidden=["drains"]
    )
    yield combine(
        "isolated-leader", *(ResourceFault("leader", resource, "black-hole") for resource in ("peers", "port"))
    )
    stall, outage = ResourceFault("leader", "cpu", "slow-1000"), ResourceFault("followers", "cpu", "refused", for_s=5)
    yield combine("crash-in-stall", stall, ResourceFault("host", "cpu", "refused"))
    yield combine(
        "crash-all-stall", ResourceFault("all-replicas", "cpu", "slow-800"), ResourceFault("host", "cpu", "refused")
    )
    yield combine("crash-after-outage", outage, ResourceFault("host", "cpu", "refused", at_s=13))
    yield combine("quorum-returns", outage, ResourceFault("leader", "cpu", "black-hole"))


def _generate_controls() -> Iterator[Cell]:
    calm = ("step_downs", "drains", "evictions")
    still, planned = (*calm, "moved_slots"), (*calm, "failed_calls")
    cut_off = ResourceFault("caller", "hosts", "black-hole", for_s=OUTAGE_S)
    yield Cell("control/no-fault", Group.CONTROL, forbidden=(*still, "failed_calls", "cancelled_turns"))
    yield Cell("control/caller-cut-off", Group.CONTROL, (cut_off,), forbidden=still)
    for name, changes in {
        "restart-replicas": (("rolling_restart", 1),),
        "restart-hosts": (("rolling_restart", 0),),
        "join-drain-leave": (("join", 0), ("mark", 1), ("leave", 0)),
    }.items():
        yield Cell(f"control/{name}", Group.CONTROL, changes=changes, forbidden=planned)


CELLS = {
    cell.name: cell
    for cell in (*_generate_permanent(), *_generate_temporary(), *_generate_combined(), *_generate_controls())
}


def select_cells(patterns: Sequence[str]) -> list[Cell]:
    """Return the cells whose names start with one of the glob patterns, or all cells if there are no patterns.

    Raises:
        ValueError: A pattern matches no cell.
    """
    selected = set()
    for pattern in patterns or [""]:
        if not (names := {name for name in CELLS if fnmatchcase(name, f"{pattern}*")}):
            raise ValueError(f"no cell matches {pattern!r}; `list` prints their names")
        selected |= names
    return [cell for name, cell in CELLS.items() if name in selected]
