"""Small histories for checker tests, handwritten or generated from a simulated object."""

import itertools
import random
from collections.abc import Sequence
from typing import Any

from harness.checkers.history import History, Note, Operation, Outcome, Phase
from harness.checkers.models import ILLEGAL, Model

MS = 1_000_000
_numbers = itertools.count(1)


def note(kind: str, at_ms: int = 0, **fields: Any) -> Note:
    return Note(kind, at_ms * MS, fields)


def history(*notes: Note, operations: tuple[Operation, ...] = ()) -> History:
    """Build a history without faults."""
    return History(operations, notes=notes)


def turn(host: str, begun_ms: int, ended_ms: int, *, fence: int = 1, chain: str = "") -> Note:
    """Build the note for a turn of actor Journal/k1."""
    who = {"actor": "Journal/k1", "host": host, "incarnation": 1, "fence": fence, "chain": chain, "slot": 0}
    return note("turn", begun_ms, begun_ns=begun_ms * MS, ended_ns=ended_ms * MS, **who)


def operation(
    function: str,
    called: int,
    returned: int | None,
    argument: Any = None,
    result: Any = None,
    *,
    outcome: Outcome | None = None,
    process: int = 0,
    key: str = "k",
) -> Operation:
    """Build an operation. If `returned` is None, its outcome defaults to unknown."""
    known = outcome or (Outcome.INFO if returned is None else Outcome.OK)
    return Operation(next(_numbers), process, function, key, argument, known, result, called, returned, Phase.DURING)


def linearizable_by_brute_force(operations: Sequence[Operation], model: Model) -> bool:
    """Try every order, with every subset of the operations of unknown outcome. Feasible only for tiny histories."""
    known = [entry for entry in operations if entry.outcome is Outcome.OK]
    unknown = [entry for entry in operations if entry.outcome is Outcome.INFO and not model.is_read(entry)]
    for count in range(len(unknown) + 1):
        for chosen in itertools.combinations(unknown, count):
            if any(_is_valid_order(order, model) for order in itertools.permutations([*known, *chosen])):
                return True
    return False


def _is_valid_order(order: Sequence[Operation], model: Model) -> bool:
    state = model.initial
    for position, entry in enumerate(order):
        state = model.step(state, entry)
        if state is ILLEGAL:
            return False
        for later in order[position + 1 :]:
            if later.returned_ns is not None and later.returned_ns < entry.called_ns:
                return False
    return True


def generate_register_history(seed: int, *, count: int, stale_reads: bool = False) -> list[Operation]:
    """Generate the history of five clients of a linearizable register.

    With `stale_reads`, some reads wrongly return the previous value.
    """
    generated, free_at, plans = random.Random(seed), dict.fromkeys(range(5), 0), []
    for number in range(count):
        process = generated.choice(sorted(free_at))
        called = free_at[process] + generated.randint(0, 5)
        instant = called + generated.randint(0, 8)
        returned = instant + generated.randint(0, 8)
        free_at[process] = returned + 1
        answered = returned if generated.random() < 0.9 else None
        plans.append((instant, number, process, called, answered, generated.random() < 0.4))
    found: list[Operation] = []
    values: list[int | None] = [None, None]
    for _, number, process, called, answered, reads in sorted(plans):
        if reads:
            result = values[-2] if stale_reads and generated.random() < 0.3 else values[-1]
            found.append(operation("read", called, answered, result=result if answered else None, process=process))
            continue
        if answered is not None or generated.random() < 0.5:
            values.append(number)
        found.append(operation("write", called, answered, number, process=process))
    return sorted(found, key=lambda entry: entry.called_ns)
