"""A seeded bug: what it is, whose it was first, which properties it breaks, and how it is put in."""

from __future__ import annotations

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
    """The least that has to run for a bug to show."""

    PART = "part"
    """The part alone, or beside its model."""
    CLUSTER = "cluster"
    """Replicas, hosts and callers, real or simulated."""
    PROCESSES = "processes"
    """Processes of the operating system: the bug is about what ends them, or differs between them."""


@frozen
class Bug:
    """One way to break callboard, and what a run needs to show it.

    `properties`: a finder must name one of these. Empty: the bug leaves errors, an ended process or refusals without a
    reason, which no property is about. `origin`: the report of a real system that had the bug; empty if nobody did.
    """

    name: str
    what: str
    properties: tuple[str, ...]
    prepare: Prepare
    origin: str = ""
    policy: Policy = Policy.EXCLUSIVE
    """Of the namespace."""
    needs: Scope = Scope.PART

    @property
    def part(self) -> str:
        """The part of the product that has the bug: the module that defines it."""
        return self.prepare.__module__.rpartition(".")[2]


IMPORTED = {"apply": membership, "decode_state": snapshot, "encode_state": snapshot}
"""Functions of core that the server's state machine has imported by name."""


@contextmanager
def inject_bug(bug: Bug) -> Iterator[None]:
    """Let this process have the bug meanwhile."""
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
