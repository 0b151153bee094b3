"""Derives the console's event history from changes to the replicated state."""

from collections import deque
from collections.abc import Callable, Iterator

from attrs import asdict, frozen

from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import HostMark, HostNamespace
from callboard.protos.admin import Terms, get_terms
from callboard.server.hosts.history import REASONS, list_drain_changes

CHANGES_KEPT = 200


@frozen
class Change:
    """A history entry. `at_ms` is when this replica applied the change, in Unix milliseconds."""

    at_ms: int
    namespace: str
    kind: str
    """leader, joined, left, marked or namespace."""
    text: str


class History:
    """Recent cluster events, as observed by this replica."""

    def __init__(self, wall_ms: Callable[[], int], leader_id: Callable[[], str | None]) -> None:
        """Create an empty history. `leader_id` is used to skip earlier leaders' entries during log replay."""
        self._wall_ms = wall_ms
        self._leader_id = leader_id
        self._changes: deque[Change] = deque(maxlen=CHANGES_KEPT)

    def list_newest_first(self) -> list[dict[str, object]]:
        """Return the entries as JSON-compatible dicts."""
        return [asdict(change) for change in reversed(self._changes)]

    def on_state(self, before: ReplicatedState, after: ReplicatedState) -> None:
        """Compare two states; called after each applied command."""
        leader = after.epoch_holder.rpartition("/")[0]
        if not leader or leader != self._leader_id():
            return
        if before.epoch != after.epoch:
            self._record("", "leader", f"{leader} became leader")
        if before.host_namespaces is after.host_namespaces and before.namespaces is after.namespaces:
            return
        known = (before.host_namespaces, before.namespaces, after.host_namespaces, after.namespaces)
        for name in sorted({name for namespaces in known for name in namespaces}):
            for kind, text in _describe_changes(name, before, after):
                self._record(name, kind, text)

    def _record(self, namespace: str, kind: str, text: str) -> None:
        self._changes.append(Change(self._wall_ms(), namespace, kind, text))


def _describe_changes(name: str, before: ReplicatedState, after: ReplicatedState) -> Iterator[tuple[str, str]]:
    old, new = (state.host_namespaces.get(name) or state.namespaces.get(name) for state in (before, after))
    if old is new:
        return
    if new is None:
        yield "namespace", "the namespace was deleted"
        return
    shards = new.shards if isinstance(new, HostNamespace) else 0
    terms = get_terms(shards)
    if old is None:
        kind = f"{shards:,} shards" if shards else f"policy {new.policy.value}"
        yield "namespace", f"the namespace was created with {kind}"
    earlier = {} if old is None else {host: member.incarnation for host, member in old.members.items()}
    present = {host: member.incarnation for host, member in new.members.items()}
    if earlier != present:
        gone = {host for host, incarnation in earlier.items() if present.get(host) != incarnation}
        come = {host for host, incarnation in present.items() if earlier.get(host) != incarnation}
        if gone - come:
            why = _find_reason(new, {host: earlier[host] for host in gone - come})
            verb, because = ("is", ": ") if len(gone - come) == 1 else ("are", ", each because ")
            yield "left", f"{_format_names(gone - come, terms)} {verb} gone" + (because + why if why else "")
        if come - gone:
            yield "joined", f"{_format_names(come - gone, terms)} joined"
        if come & gone:
            yield "joined", f"{_format_names(come & gone, terms)} joined again"
    if isinstance(new, HostNamespace):
        marks = old.marks if isinstance(old, HostNamespace) else {}
        for host in sorted(marks.keys() | new.marks.keys()):
            for text in _describe_mark(marks.get(host, HostMark(host)), new.marks.get(host, HostMark(host))):
                yield "marked", f"{host} {text}"
        for host, reason in list_drain_changes(old if isinstance(old, HostNamespace) else new, new):
            yield "marked", f"{host} is drained automatically: {reason}" if reason else f"{host} is readmitted"


def _format_names(hosts: set[str], terms: Terms) -> str:
    names = sorted(hosts)
    if len(names) <= 3:
        return ", ".join(names)
    return f"{len(names)} {terms.host}s ({', '.join(names[:3])}, ...)"


def _find_reason(namespace: object, incarnations: dict[str, int]) -> str:
    """Return the departure reason shared by the given host incarnations, or "" if there is none."""
    if not isinstance(namespace, HostNamespace):
        return ""
    causes = {
        departure.cause
        for host in incarnations.keys() & namespace.history.keys()
        for departure in namespace.history[host].departures
        if departure.incarnation == incarnations[host]
    }
    return REASONS[causes.pop()] if len(causes) == 1 else ""


def _describe_mark(old: HostMark, new: HostMark) -> Iterator[str]:
    """Yield a phrase for each part of a mark that has changed."""
    if (old.cordoned, old.draining) != (new.cordoned, new.draining):
        yield "is draining" if new.draining else "is cordoned" if new.cordoned else "is uncordoned"
    if old.weight != new.weight:
        yield "has its configured weight" if new.weight is None else f"has weight {new.weight}"
