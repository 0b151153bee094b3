"""Declares and injects seeded bugs."""

import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from functools import partial
from pathlib import Path

import msgspec
import pytest
from attrs import frozen

from callboard.core.state.versions import Policy
from harness.seeded_bugs.edits import Edit, apply_edits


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
        prepare: Applies the edits.
        file: The file that declares it.
        origin: Another project's bug report that inspired it, if any.
        policy: The namespace policy under which it occurs.
        needs: The smallest setup that exposes it.
    """

    name: str
    what: str
    properties: tuple[str, ...]
    prepare: Callable[[pytest.MonkeyPatch], None]
    file: Path
    origin: str = ""
    policy: Policy = Policy.EXCLUSIVE
    needs: Scope = Scope.PART

    @property
    def part(self) -> str:
        """The affected component: the name of the file that declares the bug."""
        return self.file.stem


class _Declaration(msgspec.Struct, forbid_unknown_fields=True):
    what: str
    edits: list[list[str]]
    breaks: tuple[str, ...] = ()
    origin: str = ""
    policy: Policy = Policy.EXCLUSIVE
    needs: Scope = Scope.PART


def load_bugs(file: Path) -> Iterator[Bug]:
    """Yield the bugs of a TOML file. Raises ValueError if a declaration is malformed."""
    for name, table in tomllib.loads(file.read_text(encoding="utf-8")).items():
        try:
            bug = msgspec.convert(table, _Declaration)
        except msgspec.ValidationError as error:
            raise ValueError(f"{file}: {name}: {error}") from None
        if not bug.edits or any(len(each) not in {2, 3} for each in bug.edits):
            raise ValueError(f"{file}: {name} needs edits, each [function, find, replace] or [function, statements]")
        edits = [Edit(address, find[0] if find else None, text) for address, *find, text in bug.edits]
        yield Bug(
            name, bug.what, bug.breaks, partial(apply_edits, name, edits), file, bug.origin, bug.policy, bug.needs
        )


@contextmanager
def inject_bug(bug: Bug) -> Iterator[None]:
    """Apply the bug to this process for the duration of the block."""
    with pytest.MonkeyPatch.context() as patched:
        bug.prepare(patched)
        yield
