"""Keeps the hosts of a namespace on one copy of its state store (StoreCopies in tla/).

A copy has the id of its original. Hellos and renewals therefore report the *location* that the host has read from its
store within the last lease. A restart or a failover changes the location too, but then the old one is never read again.

`LocationGate` makes a joining host wait while the others report only other locations. A running host can still be led
to a copy, as by DNS. `CopyDetector` reports that once two locations have overlapped for longer than a late report can
explain. It stops no host, because only an operator knows which side is right.
"""

from collections import defaultdict

from attrs import frozen

from callboard.core.state.slot_records import HandoffSettings, HostNamespace
from callboard.core.state.versions import Policy

LOCATIONS_PER_HOST_MAX = 8
"""One address can lead to several copies, so a host's reports may alternate between them."""
TEXT_LENGTH_MAX = 255
"""How much of a reported id or location counts."""
RECONNECT_MS = 2000
"""How long a new leader waits to learn the members' location, before it admits a host with any."""


class LocationGate:
    """Compares the location of a joining host's store with those that the open streams last reported.

    Args:
        started_ms: When the leader's epoch began.
    """

    def __init__(self, started_ms: int) -> None:
        self._started_ms = started_ms
        self._reports: dict[int, StoreReport] = {}

    def record(self, stream_id: int, report: StoreReport) -> None:
        """Replace a stream's report."""
        self._reports[stream_id] = report

    def forget(self, stream_id: int) -> None:
        """Drop the report of a closed stream."""
        self._reports.pop(stream_id, None)

    def explain_wait(self, joining: StoreReport, namespace: HostNamespace) -> str | None:
        """Return why a host must not join yet, or None."""
        if not joining.location or namespace.policy is not Policy.EXCLUSIVE:
            return None
        since_ms = joining.received_ms - namespace.settings.lease_ms  # the stream of a partitioned host can stay open
        other = None
        for each in self._reports.values():
            is_current = each.location and each.received_ms > since_ms
            if is_current and each.host != joining.host and each.store_id == joining.store_id:
                if each.location == joining.location:
                    return None
                other = each
        if other is not None:
            return (
                f"host {joining.host} would use a copy of store {joining.store_id}: it has {joining.location}, but "
                f"host {other.host} uses {other.location}. Check its database address (by default a file in its "
                "directory). If the database has just restarted or failed over, this passes"
            )
        if joining.received_ms < self._started_ms + RECONNECT_MS and namespace.members.keys() - {joining.host}:
            return "the leader is new, and does not know yet which store the members use"
        return None


@frozen
class StoreReport:
    """What a hello or a renewal says about a host's store.

    Attributes:
        host: The host's name.
        store_id: The id with which it joined.
        found_id: The id that the store has now.
        location: Differs between copies of a store. Empty if unknown.
        received_ms: When the message arrived.
    """

    host: str
    store_id: str
    found_id: str
    location: str
    received_ms: int


@frozen
class StoreFindings:
    """The hosts whose stores need an operator's attention, in name order.

    Attributes:
        copies: By store id and location, for each store that is in use at more than one location.
        changed_ids: By the id with which they joined and the different one that their store has now.
    """

    copies: dict[tuple[str, str], list[str]]
    changed_ids: dict[tuple[str, str], list[str]]


class CopyDetector:
    """Compares the reports of one namespace's members. Call `check` regularly, since it also discards old ones."""

    def __init__(self) -> None:
        self._latest: dict[str, list[StoreReport]] = {}
        """Each host's last report of each location, oldest first. By name, to outlast a brief loss of membership."""
        self._first_ms: dict[tuple[str, str], int] = {}
        """Since when each store id and location has been reported."""

    def record(self, report: StoreReport) -> None:
        """Add a member's report."""
        others = [each for each in self._latest.get(report.host, ()) if each.location != report.location]
        self._latest[report.host] = [*others, report][-LOCATIONS_PER_HOST_MAX:]

    def check(self, settings: HandoffSettings, now_ms: int) -> StoreFindings:
        """Return what the recent reports show."""
        kept_ms = settings.failure_timeout_ms + settings.lease_ms
        self._latest = {host: each for host, each in self._latest.items() if each[-1].received_ms > now_ms - kept_ms}
        last_ms: dict[tuple[str, str], int] = {}
        located: dict[tuple[str, str], list[str]] = defaultdict(list)
        changed_ids: dict[tuple[str, str], list[str]] = defaultdict(list)
        for host, reports in sorted(self._latest.items()):
            for report in reports:
                if report.location and report.received_ms > now_ms - kept_ms:
                    key = (report.store_id, report.location)
                    located[key].append(host)
                    last_ms[key] = max(last_ms.get(key, report.received_ms), report.received_ms)
            newest = reports[-1]
            if newest.found_id != newest.store_id:
                changed_ids[newest.store_id, newest.found_id].append(host)
        self._first_ms = {key: self._first_ms.get(key, last_ms[key]) for key in located}
        # A read is up to a lease old when it is sent. If its report is delayed by more than `kept_ms`, the one before
        # it has been discarded, and the location counts as new.
        copies = self._find_overlapping(last_ms, overlap_ms=settings.lease_ms + kept_ms)
        return StoreFindings({key: located[key] for key in sorted(copies)}, dict(changed_ids))

    def _find_overlapping(self, last_ms: dict[tuple[str, str], int], overlap_ms: int) -> list[tuple[str, str]]:
        """Return the locations that were reported for `overlap_ms` together with another one of the same store."""

        def overlaps(*keys: tuple[str, str]) -> bool:
            return min(last_ms[key] for key in keys) - max(self._first_ms[key] for key in keys) >= overlap_ms

        by_store: dict[str, list[tuple[str, str]]] = defaultdict(list)
        for store_id, location in filter(overlaps, last_ms):
            by_store[store_id].append((store_id, location))
        return [
            key
            for keys in by_store.values()
            for key in keys
            if any(other != key and overlaps(key, other) for other in keys)
        ]
