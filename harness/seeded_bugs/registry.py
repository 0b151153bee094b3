"""Declares and injects seeded bugs."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum

import pytest
from attrs import frozen

from callboard.core.state import membership, snapshot
from callboard.core.state.versions import Policy
from callboard.server import state_machine

Prepare = Callable[[pytest.MonkeyPatch], None]


class Scope(Enum):
    """The smallest setup that can expose a bug."""

    PART = "part"
    """The component alone, or compared with its model."""
    CLUSTER = "cluster"
    """Replicas, hosts and callers, real or simulated."""
    PROCESSES = "processes"
    """Real processes, because the bug involves process exit, real I/O or per-process state."""


@frozen
class Bug:
    """A seeded bug.

    Attributes:
        name: The unique name used on command lines.
        what: A one-line description.
        properties: A detector must report one of these. Empty if the symptoms, such as logged errors or a process exit,
            correspond to no property.
        prepare: Applies the patches.
        origin: Another project's bug report that inspired it, if any.
        policy: The namespace policy under which it occurs.
        needs: The smallest setup that exposes it.
    """

    name: str
    what: str
    properties: tuple[str, ...]
    prepare: Prepare
    origin: str = ""
    policy: Policy = Policy.EXCLUSIVE
    needs: Scope = Scope.PART

    @property
    def part(self) -> str:
        """The affected component: the name of the module that defines the bug."""
        return self.prepare.__module__.rpartition(".")[2]


IMPORTED = {"apply": membership, "decode_state": snapshot, "encode_state": snapshot}
"""Core functions that the server's state machine imports by name, and that must be patched there too."""


@contextmanager
def inject_bug(bug: Bug) -> Iterator[None]:
    """Apply the bug to this process for the duration of the block."""
    with pytest.MonkeyPatch.context() as patched:
        bug.prepare(patched)
        for name, home in IMPORTED.items():
            patched.setattr(state_machine, name, getattr(home, name))
        yield


@frozen
class Registrar:
    """Collects the bugs of a module in the order of their definition."""

    bugs: list[Bug]

    def __call__(
        self, *properties: str, origin: str = "", policy: Policy = Policy.EXCLUSIVE, needs: Scope = Scope.PART
    ) -> Callable[[Prepare], Prepare]:
        """Register the decorated function under its name; the first line of its docstring says what the bug is."""

        def register(prepare: Prepare) -> Prepare:
            lines = (prepare.__doc__ or "").strip().splitlines()
            assert lines, f"{prepare.__name__} needs a docstring"
            what = lines[0].rstrip(".")
            self.bugs.append(Bug(prepare.__name__, what, properties, prepare, origin, policy, needs))
            return prepare

        return register
