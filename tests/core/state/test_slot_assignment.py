"""Compares forty consecutive slot assignments with the golden file slot_assignments.txt.

Each replica computes tables from the log, so `assign` must return the same table in every release and Python version.
Otherwise replicas would diverge during an upgrade. After the first release, changing it requires a new feature level
(`KNOWN_FEATURE_LEVEL`) and a second golden file. tests/properties/reference/table_machine.py checks balance and
movement.
"""

from __future__ import annotations

from pathlib import Path

from callboard.core.state.slot_assignment import Candidate, assign, empty_table
from callboard.core.state.slot_records import SlotTable

SLOTS = 24
HISTORY = Path(__file__).with_name("slot_assignments.txt")


def numbers(text: str) -> tuple[int, ...]:
    return tuple(int(each) for each in text.split())


def candidate(text: str) -> Candidate:
    incarnation, _, rest = text.partition(":")
    return Candidate(int(incarnation), int(rest.rstrip("cd")), cordoned="c" in rest, draining="d" in rest)


def test_assignments_match_the_golden_file() -> None:
    blocks = HISTORY.read_text(encoding="utf-8").split("\n\n")[1:]
    table = empty_table(SLOTS)
    for block in blocks:
        said = dict(line.split(maxsplit=1) for line in block.splitlines())
        words = said["hosts"].split()
        hosts = [candidate(word) for word in words if ":" in word]
        renamed = [numbers(word.replace(">", " ")) for word in words if ">" in word]
        successors = {pair[0]: pair[1] for pair in renamed}
        table = assign(table, hosts, int(said["version"]), successors, joined="joined" in words)
        assert table == SlotTable(numbers(said["owners"]), numbers(said["since"])), f"version {said['version']}"
    assert len(blocks) == 40
