"""The rules of the engines' contract, checked against one record of what any replica has ever applied.

Membership is a state machine over an engine's log, so `LinearizableMembership`, `DurableMembership` and
`ReplicaAgreement` follow from these rules.
"""

from bisect import bisect_left

from callboard.consensus.interface import ApplyResult, NotApplied

LINEARIZABLE = "LinearizableMembership"


class History:
    """The commands of one walk. `report` takes the name of a violated property and its evidence."""

    def __init__(self, report, *, snapshot_bytes, command_bytes=0):
        self.report = report
        self.log = []
        """The index and command of all that any replica has applied."""
        self._snapshot_bytes = snapshot_bytes
        self._command_bytes = command_bytes
        self._states = {}
        """Whether each command is "proposed", "applied" or "rejected"."""

    def make_command(self, size_bytes=None):
        """Return a new command, which is about to be proposed."""
        command = (b"%d" % len(self._states)).ljust(size_bytes or self._command_bytes)
        self._states[command] = "proposed"
        return command

    def encode(self, length):
        """Return the snapshot after `length` commands. All its parts differ, so that a wrong or missing chunk shows."""
        return b"".join(b"%08d%08d" % (length, part) for part in range(self._snapshot_bytes // 16))

    def check_apply(self, name, position, index, command):
        """Check the command that a replica applies after `position` others."""
        applies = f"{name} applies {_describe(command)} at index {index}"
        if position < len(self.log):
            known_index, known = self.log[position]
            if (known_index, known) != (index, command):
                self.report("ReplicaAgreement", f"{applies}, where another applied {_describe(known)} at {known_index}")
            return
        if (state := self._states.get(command, "never proposed")) != "proposed":
            self.report(LINEARIZABLE, f"{applies}, although it was {state} before")
        if self.log and index <= self.log[-1][0]:
            self.report("ReplicaAgreement", f"{applies}, after index {self.log[-1][0]}")
        self._states[command] = "applied"
        self.log.append((index, command))

    def check_outcome(self, name, command, outcome):
        """Check a proposal's result or error."""
        if isinstance(outcome, NotApplied):
            if self._states[command] == "applied":
                self.report(LINEARIZABLE, f"{name} rejects {_describe(command)}, although it was applied: {outcome}")
            self._states[command] = "rejected"
        elif isinstance(outcome, ApplyResult):
            entry = self.log[outcome.result - 1] if isinstance(outcome.result, int) else None
            if entry != (outcome.index, command):
                self.report(LINEARIZABLE, f"{name} answers {_describe(command)} with {outcome}, unlike the log")

    def check_state(self, state_machine, applied_index):
        """Check that a state machine has the commands up to its engine's applied index, and no others."""
        if state_machine.length != bisect_left(self.log, (applied_index + 1,)):
            self.report("ReplicaAgreement", f"the state of {state_machine.name} is not that of index {applied_index}")

    def check_read(self, state_machine, length, index):
        """Check a read that began when the log had `length` commands, and has returned `index`."""
        if length and (state_machine.length < length or index < self.log[length - 1][0]):
            missed = f"index {self.log[length - 1][0]}, which was applied before the read began"
            self.report(LINEARIZABLE, f"a read on {state_machine.name} misses {missed}")


class CheckedMachine:
    """A `StateMachine` whose state is a prefix of the history's log."""

    def __init__(self, history, name):
        self._history = history
        self.name = name
        self.length = 0

    def apply(self, index, command):
        """Return the number of commands so far."""
        self._history.check_apply(self.name, self.length, index, command)
        self.length += 1
        return self.length

    def snapshot(self):
        """See `StateMachine`."""
        return self._history.encode(self.length)

    def restore(self, snapshot):
        """See `StateMachine`."""
        length = int(snapshot[:8]) if snapshot[:8].isdigit() else 0
        if snapshot != self._history.encode(length):
            self._history.report("ReplicaAgreement", f"{self.name} restores a snapshot that no replica has taken")
        if length < self.length:
            self._history.report(LINEARIZABLE, f"{self.name} goes back from {self.length} commands to {length}")
        self.length = length


def _describe(command):
    return f"command {command.strip().decode(errors='replace')}"
