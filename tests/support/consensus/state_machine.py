"""A deterministic state machine for engine tests that records every command in order."""

import json

from attrs import define, field

RAISE = b"raise "
"""`apply` records a command with this prefix, then raises an exception."""


@define
class ListMachine:
    """A state machine whose state is a list of (index, command) pairs.

    `calls` counts how often each index was applied. More than once violates the engine contract.
    """

    entries: list[tuple[int, bytes]] = field(factory=list)
    calls: dict[int, int] = field(factory=dict)
    restores: int = 0

    def apply(self, index: int, command: bytes) -> object:
        """Record a command, and return the number of commands so far."""
        self.calls[index] = self.calls.get(index, 0) + 1
        self.entries.append((index, command))
        if command.startswith(RAISE):
            raise RuntimeError(command.decode())
        return len(self.entries)

    def snapshot(self) -> bytes:
        """Return the entries as JSON."""
        return json.dumps([[index, command.hex()] for index, command in self.entries]).encode()

    def restore(self, snapshot: bytes) -> None:
        """Replace the entries with those of a snapshot. Raises ValueError if it is malformed."""
        self.entries = [(index, bytes.fromhex(command)) for index, command in json.loads(snapshot)]
        self.restores += 1

    @property
    def commands(self) -> list[bytes]:
        """The applied commands, in order."""
        return [command for _, command in self.entries]

    def assert_order(self) -> None:
        """Assert that indexes increase and that each was applied once."""
        indexes = [index for index, _ in self.entries]
        assert indexes == sorted(set(indexes)), f"indexes do not increase: {indexes}"
        assert all(count == 1 for count in self.calls.values()), f"an index was applied twice: {self.calls}"
