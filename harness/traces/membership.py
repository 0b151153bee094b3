"""Projects records of the replicated state machine onto Membership, for one sidecar namespace.

README.md explains why the projection is sound.
"""

from typing import Any

from attrs import Factory, define

from callboard.core.state.versions import Version
from harness.modelcheck.traces import Line, Trace
from harness.traces.tracelines import UNKNOWN, Projection, Record

HOSTS = ("h1", "h2", "h3")
LINES_MAX = 140
"""TLC takes much longer for later lines, since all commands are part of each state."""


def project(records: list[Record], namespace: str, label: str) -> Trace:
    """Return the trace of a namespace."""
    view = _Projection(namespace)
    for record in records:
        if len(view.lines) >= LINES_MAX:
            break
        view.dispatch("take", record)
    kept = {
        "commands": view.commands,
        "sessions": view.sessions,
        "reads": len(view.reads),
        "generations": view.generation + 1,
    }
    return Trace(label, tuple(view.lines), kept)


@define
class _Projection(Projection):
    """The projection's state. Each entry in `commands` is [session, sequence, joins, leaves]."""

    namespace: str
    commands: list[list[Any]] = Factory(list)
    numbers: dict[tuple[int, int], int] = Factory(dict)
    """Command numbers by session and sequence."""
    members: dict[str, int] = Factory(dict)
    issued: int = 0
    """The number of batches with joins. The specification gives all hosts in a batch the same number."""
    joined_in: dict[int, int] = Factory(dict)
    """The number of the batch in which an incarnation joined."""
    reads: dict[int, int] = Factory(dict)
    open: set[int] = Factory(set)
    applied: list[int] = Factory(list)
    """The log indexes of applied commands. `expired` holds those of session expiries."""
    expired: list[int] = Factory(list)
    sessions: int = 0
    generation: int = 0
    version: Version = Factory(Version)
    watermark: int = 0
    """The offset between the version counter, which restarts with each generation, and the specification's."""

    def _describe_table(self, version: Version, members: dict[str, int]) -> Line:
        numbers = [self.joined_in.get(members[name], UNKNOWN) if name in members else 0 for name in HOSTS]
        return {"g": version.generation + 1, "v": version.counter - self.watermark, "m": numbers}

    # ---- clients

    def _take_Call(self, record: Record) -> None:
        if record["command"] == "CommitBatch":
            self.sessions = max(self.sessions, record["session"])
            self.numbers[record["session"], record["sequence"]] = len(self.commands)
            self._emit_line("Call", c=len(self.commands))
            self.commands.append([record["session"], record["sequence"], [], []])

    def _take_Reply(self, record: Record) -> None:
        number = self.numbers.get((record["session"], record["sequence"]))
        if number is not None:
            self._emit_line("Reply", c=number)

    def _take_ReadCall(self, record: Record) -> None:
        self.reads[record["read"]] = len(self.reads)
        self.open.add(record["read"])
        self._emit_line("ReadCall", r=self.reads[record["read"]])

    def _take_ReadReply(self, record: Record) -> None:
        if record["read"] in self.open:
            table = self._describe_table(Version.from_wire(record["version"]), dict(record["members"]))
            applied, expired = (
                sum(index <= record["applied_index"] for index in each) for each in (self.applied, self.expired)
            )
            self._emit_line("ReadReply", r=self.reads[record["read"]], **table, a=applied, x=expired)

    # ---- the log

    def _take_Apply(self, record: Record) -> None:
        """Emit Apply. A command from a stale epoch, or a removal of a different incarnation, has no effect."""
        if record["namespace"] != self.namespace:
            return
        number = self.numbers[record["session"], record["sequence"]]
        members = dict(record["members"])
        if record["of_epoch"] == record["epoch"]:
            leaves = [name for name, incarnation in record["leaves"] if self.members.get(name) == incarnation]
            self.commands[number][2:] = [[HOSTS.index(name) + 1 for name in each] for each in (record["joins"], leaves)]
        self.issued += bool(self.commands[number][2])
        for incarnation in members.values():
            self.joined_in.setdefault(incarnation, self.issued)
        self.members, self.version = members, Version.from_wire(record["version"])
        self.applied.append(record["index"])
        self._emit_line("Apply", c=number, **self._describe_state())

    def _describe_state(self) -> Line:
        counts = {"a": len(self.applied), "x": len(self.expired), "n": self.issued}
        return {**self._describe_table(self.version, self.members), **counts}

    def _take_Expire(self, record: Record) -> None:
        self.sessions = max(self.sessions, record["session"])
        self.expired.append(record["index"])
        self._emit_line("Expire", s=record["session"])

    def _take_Restore(self, record: Record) -> None:
        """Start a new generation, which resets the version counter and discards pending reads."""
        count, self.generation = self.version.counter - self.watermark, record["generation"]
        self.version = Version(self.generation, 1)
        self.watermark = 1 - count
        self.open.clear()
        self._emit_line("Restore", **self._describe_state())
