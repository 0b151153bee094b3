"""Compares forty consecutive slot assignments with the golden file slot_assignments.txt.

Each replica computes tables from the log, so `assign` must return the same table in every release and Python version.
Otherwise replicas would diverge during an upgrade. After the first release, changing it requires a new feature level
(`KNOWN_FEATURE_LEVEL`) and a second golden file. tests/properties/reference/table_machine.py checks balance and
movement.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import product
from math import ceil
from pathlib import Path

import pytest

from callboard.core.state import slot_assignment
from callboard.core.state.slot_assignment import Candidate, assign, empty_table
from callboard.core.state.slot_records import SlotTable

SLOTS = 24
HISTORY = Path(__file__).with_name("slot_assignments.txt")


def parse_numbers(text: str) -> tuple[int, ...]:
    return tuple(int(each) for each in text.split())


def parse_candidate(text: str) -> Candidate:
    incarnation, _, rest = text.partition(":")
    return Candidate(int(incarnation), int(rest.rstrip("cd")), cordoned="c" in rest, draining="d" in rest)


def test_assignments_match_the_golden_file() -> None:
    blocks = HISTORY.read_text(encoding="utf-8").split("\n\n")[1:]
    table = empty_table(SLOTS)
    for block in blocks:
        fields = dict(line.split(maxsplit=1) for line in block.splitlines())
        words = fields["hosts"].split()
        hosts = [parse_candidate(word) for word in words if ":" in word]
        renamed = [parse_numbers(word.replace(">", " ")) for word in words if ">" in word]
        successors = {pair[0]: pair[1] for pair in renamed}
        table = assign(table, hosts, int(fields["version"]), successors, joined="joined" in words)
        assert table == SlotTable(parse_numbers(fields["owners"]), parse_numbers(fields["since"])), (
            f"version {fields['version']}"
        )
    assert len(blocks) == 40


def test_cordoned_host_keeps_its_share_beside_a_drained_host() -> None:
    """A drained host takes no slots, so it must not count when the shares are computed."""
    hosts = [parse_candidate("1:1"), parse_candidate("2:1")]
    before = assign(empty_table(SLOTS), hosts, 1, {}, joined=True)
    marked = [parse_candidate("1:1"), parse_candidate("2:1c"), parse_candidate("3:1d")]
    assert assign(before, marked, 2, {}, joined=False) == before


def join_and_check(before: SlotTable, hosts: Sequence[Candidate]) -> SlotTable:
    """Return the table after the last of `hosts` has joined."""
    after, newcomer = assign(before, hosts, 1, {}, joined=True), hosts[-1]
    received = Counter(new for old, new in zip(before.owners, after.owners, strict=True) if old != new)
    share = ceil(len(after.owners) * newcomer.weight / sum(host.weight for host in hosts))
    assert received.pop(newcomer.incarnation, 0) <= share, f"the newcomer gets more than its share: {hosts}"
    assert received.total() <= len(hosts) - 1, f"more than one further slot moves for each host: {hosts}"
    return after


@pytest.mark.slow
def test_join_moves_few_slots() -> None:
    """A join must move at most the new host's share of the slots, plus one slot for each other host."""
    # Five hosts join in turn. Then the first host leaves and joins again.
    for slots, weights in product((7, 64), product((1, 3, 20), repeat=5)):
        hosts = [
            Candidate(incarnation, weight, cordoned=False, draining=False)
            for incarnation, weight in enumerate((*weights, weights[0]), start=1)
        ]
        table = empty_table(slots)
        for count in range(1, len(hosts)):
            table = join_and_check(table, hosts[:count])
        join_and_check(assign(table, hosts[1:-1], 1, {}, joined=False), hosts[1:])


def test_join_may_move_several_slots_to_existing_host() -> None:
    # Only the total number of extra moves is bounded. Hosts without slots leave first, which raises the heaviest host's
    # share but moves no slots until the next join.
    *hosts, newcomer = (Candidate(n, 20 if n == 21 else 1, cordoned=False, draining=False) for n in range(1, 23))
    before = empty_table(16)
    for count in range(len(hosts)):
        before = join_and_check(before, hosts[: count + 1])
    after = join_and_check(before, [*(host for host in hosts if host.incarnation in before.owners), newcomer])
    assert after.owners.count(21) - before.owners.count(21) == 3


def test_join_that_reassigns_all_slots_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def keep_nothing(_receivers: Sequence[Candidate], keeps: dict[int, int], _slots: int) -> None:
        keeps.update(dict.fromkeys(keeps, 0))

    monkeypatch.setattr(slot_assignment, "_make_room", keep_nothing)
    with pytest.raises(AssertionError, match="more than one further slot moves"):
        test_join_moves_few_slots()
