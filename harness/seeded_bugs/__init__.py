"""Seeded bugs: deliberate defects that verify that the tests and checkers can fail.

Each TOML file here declares the bugs of one component, as edits of the source that are applied in memory, so callboard
needs no hooks for them. tests/README.md describes the format. `python -m tests.seeded_bugs` runs the detectors on each,
`python -m harness.simulation --bug NAME` simulates one, and `pytest -m control` injects some into real processes.
"""

from pathlib import Path

from harness.seeded_bugs.registry import Bug, Scope, inject_bug, load_bugs

__all__ = ["BUGS", "Bug", "Scope", "inject_bug"]

_DECLARED = [bug for file in sorted(Path(__file__).parent.glob("*.toml")) for bug in load_bugs(file)]
BUGS: dict[str, Bug] = {bug.name: bug for bug in _DECLARED}
assert len(BUGS) == len(_DECLARED), "two bugs have one name"
