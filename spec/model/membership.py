"""Model of the replicated state machine, for sidecar namespaces.

`Log` holds the whole state and has one method per command. `once` and `entry` run a command as a log entry. All
replicas apply the same entries in the same order, so one object represents them all.

    LinearizableMembership   each entry takes effect atomically at its log position
    GenerationExact          the version increments exactly when the table changes; see `_changed`
    ApplyOnce                retries have no further effect; see `once` and `apply_operator_request`
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace

Version = tuple[int, int]
"""(generation, counter), compared in this order."""
Result = tuple[str, int]
"""A status and the version, epoch or session number that the command issued."""


@dataclass(frozen=True)
class Host:
    """The host description that a sidecar reports. The table treats equal descriptions as the same host."""

    name: str
    rest: tuple[object, ...] = ()


@dataclass
class Namespace:
    """A versioned table of hosts and their current incarnations."""

    version: Version
    hosts: dict[str, Host] = field(default_factory=dict)
    incarnations: dict[str, int] = field(default_factory=dict)


@dataclass
class Session:
    """The state used to deduplicate one client's requests."""

    last_used: int
    answers: dict[int, Result] = field(default_factory=dict)
    forgotten_below: int = 1


def wire(version: Version) -> int:
    """Encode a version as a single integer, preserving order."""
    return version[0] * 2**32 + version[1]


@dataclass
class Log:
    """The replicated state.

    Attributes:
        sessions_max: The maximum number of sessions.
        idle_entries: The number of log entries after which an unused session may expire.
        results_max: The maximum number of cached results per session.
        operators_max: The maximum number of cached results for operator requests.
    """

    sessions_max: int
    idle_entries: int
    results_max: int
    operators_max: int
    level: int = 1
    entries: int = 0
    generation: int = 0
    epoch: int = 0
    holder: str = ""
    restored_from: str = ""
    restoring: bool = False
    last_backup_ms: int = 0
    ended: bool = False
    incarnations_issued: int = 0
    sessions_issued: int = 0
    sessions: dict[int, Session] = field(default_factory=dict)
    namespaces: dict[str, Namespace] = field(default_factory=dict)
    watermarks: dict[str, Version] = field(default_factory=dict)
    watermarks_max: int = 64
    floor: Version = (0, 0)
    operators: list[tuple[str, object, Result]] = field(default_factory=list)
    """Recent operator requests, as (id, request, result)."""

    # -- entries

    def entry(self, command: Callable[[], Result]) -> Result:
        """Apply a command without deduplication."""
        self.entries += 1
        return command()

    def once(self, session: int, sequence: int, acknowledged_below: int, command: Callable[[], Result]) -> Result:
        """Apply a command at most once. A retry gets the cached result or is rejected (ApplyOnce)."""
        self.entries += 1
        if session not in self.sessions:
            return "expired_session", 0
        known = self.sessions[session]
        if sequence in known.answers:
            return known.answers[sequence]
        if sequence < known.forgotten_below:
            return "stale_request", 0
        reply = command()
        known.last_used = self.entries
        known.answers[sequence] = reply
        known.forgotten_below = max(known.forgotten_below, min(acknowledged_below, sequence))
        while len(self._remembered(known)) > self.results_max:
            known.forgotten_below = min(self._remembered(known)) + 1
        known.answers = self._remembered(known)
        return reply

    def apply_operator_request(self, request_id: str, what: object, command: Callable[[], Result]) -> Result:
        """Apply an operator request, deduplicating recent ids. Reject an id reused for another request (ApplyOnce)."""
        for known_id, known_what, reply in self.operators:
            if known_id == request_id:
                return reply if known_what == what else ("invalid", 0)
        reply = command()
        if reply[0] in {"ok", "unchanged"}:
            self.operators.append((request_id, what, reply))
            del self.operators[: -self.operators_max]
        return reply

    def _remembered(self, session: Session) -> dict[int, Result]:
        return {sequence: kept for sequence, kept in session.answers.items() if sequence >= session.forgotten_below}

    # -- commands

    def open_session(self) -> Result:
        """Open a session with a fresh number, evicting idle sessions and, if full, the least recently used."""
        fresh = {n: s for n, s in self.sessions.items() if s.last_used >= self.entries - self.idle_entries}
        newest_use_first = sorted(fresh, key=lambda number: (fresh[number].last_used, number), reverse=True)
        self.sessions = {number: fresh[number] for number in newest_use_first[: self.sessions_max - 1]}
        self.sessions_issued += 1
        self.sessions[self.sessions_issued] = Session(self.entries)
        return "ok", self.sessions_issued

    def start_epoch(self, holder: str) -> Result:
        """Start a new epoch, unless `holder` already holds the current one."""
        if self.holder == holder:
            return "unchanged", self.epoch
        self.holder, self.epoch = holder, self.epoch + 1
        return "ok", self.epoch

    def raise_level(self, epoch: int, level: int) -> Result:
        """Raise the feature level. Requests to lower it have no effect."""
        if epoch != self.epoch:
            return "stale_epoch", self.epoch
        if level <= self.level:
            return "unchanged", self.level
        self.level = level
        return "ok", level

    def create(self, name: str) -> Result:
        """Create a namespace whose versions continue after those of any deleted namespace with that name."""
        if name in self.namespaces:
            return "unchanged", wire(self.namespaces[name].version)
        version = max(self.watermarks.get(name, (0, 0)), self.floor, (self.generation, 0))
        self.namespaces[name] = Namespace(version)
        return "ok", wire(version)

    def delete(self, name: str) -> Result:
        """Delete an empty namespace, keeping its version in its own watermark or in the shared one."""
        if name not in self.namespaces:
            return "not_found", 0
        if self.namespaces[name].hosts:
            return "conflict", 0
        version = self.watermarks[name] = self.namespaces.pop(name).version
        if len(self.watermarks) > self.watermarks_max:
            _, lowest = min((kept, each) for each, kept in self.watermarks.items())
            self.floor = max(self.floor, self.watermarks.pop(lowest))
        return "ok", wire(version)

    def batch(self, epoch: int, name: str, upserts: Collection[Host], removals: Mapping[str, int]) -> Result:
        """Apply removals (name to expected incarnation) and then upserts, if the epoch and group are current."""
        if self.ended:
            return "conflict", 0
        if epoch != self.epoch:
            return "stale_epoch", self.epoch
        if name not in self.namespaces:
            return "not_found", 0
        namespace = self.namespaces[name]
        before = dict(namespace.hosts)
        for host_name, incarnation in removals.items():
            if namespace.incarnations.get(host_name) == incarnation:
                del namespace.hosts[host_name], namespace.incarnations[host_name]
        for host in upserts:
            if namespace.hosts.get(host.name) != host:
                self.incarnations_issued += 1
                namespace.hosts[host.name] = host
                namespace.incarnations[host.name] = self.incarnations_issued
        return self._changed(namespace) if namespace.hosts != before else ("unchanged", wire(namespace.version))

    def _changed(self, namespace: Namespace) -> Result:
        """Increment the version. Nothing else changes it within a generation (GenerationExact)."""
        namespace.version = (namespace.version[0], namespace.version[1] + 1)
        return "ok", wire(namespace.version)

    def raise_generation(self, generation: int) -> Result:
        """Move every table to a new generation, and thus above all previous versions."""
        if generation <= self.generation:
            return "invalid", 0
        self.generation = generation
        for namespace in self.namespaces.values():
            namespace.version = (generation, 1)
        return "ok", generation

    def begin_restore(self, source: str, generation: int, epoch: int, incarnations_issued: int) -> Result:
        """Start restoring a backup into an empty cluster, advancing all counters so that none is reused."""
        if self.restored_from == source:
            return "unchanged", self.generation
        if self.namespaces or self.restored_from:
            return "conflict", 0
        if generation <= self.generation:
            return "invalid", 0
        self.restored_from, self.generation, self.holder = source, generation, ""
        self.epoch = max(self.epoch, epoch) + 1
        self.incarnations_issued = max(self.incarnations_issued, incarnations_issued)
        self.restoring = True
        return "ok", generation

    def complete_restore(self, source: str) -> Result:
        """Finish a restore and start a new epoch. Repeating the command has no effect."""
        if self.restored_from != source:
            return "conflict", 0
        if self.restoring:
            self.restoring, self.holder, self.epoch = False, "", self.epoch + 1
            return "ok", self.generation
        return "unchanged", self.generation

    def record_backup(self, made_ms: int) -> Result:
        """Record the time of the most recently reported backup."""
        self.last_backup_ms = made_ms
        return "ok", 0

    def end_group(self) -> Result:
        """Retire this replica group, so that later entries cannot change a table."""
        self.ended, self.holder, self.epoch = True, "", self.epoch + 1
        return "ok", 0

    def make_successor(self, source: str, entries: int) -> Log:
        """Return a successor group's state at log position `entries`, with a new epoch and no sessions."""
        return replace(self, ended=False, restored_from=source, entries=entries, epoch=self.epoch + 1, sessions={})


def IncarnationsUnique(log: Log) -> bool:
    """Check that every member's incarnation was issued and is unique across namespaces."""
    numbers = [number for space in log.namespaces.values() for number in space.incarnations.values()]
    return len(numbers) == len(set(numbers)) and all(number <= log.incarnations_issued for number in numbers)


def GenerationExact(history: Collection[tuple[Version, frozenset[Host]]]) -> bool:
    """Check that versions, in log order, never decrease, skip within a generation, or identify two tables."""
    tables: dict[Version, frozenset[Host]] = {}
    previous: Version | None = None
    for version, table in history:
        if tables.setdefault(version, table) != table or (previous is not None and version < previous):
            return False
        if previous is not None and version[0] == previous[0] and version[1] > previous[1] + 1:
            return False
        previous = version
    return True
