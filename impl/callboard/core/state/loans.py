"""Returns slots to a host that restarts under its name, or whose drain ends (`take_back` in spec/model/slots.py).

The slots that a departed or draining host loses are only *lent*. If its name can receive slots again within `RETURN_S`,
it takes them back, up to its share. Until some name returns, the tables are the same as without loans.

Restarts can overlap, so a host may lend a slot that it has borrowed. The earlier lender's claim then takes precedence.
Each slot keeps only its first and its latest claim, which bounds the loans at twice the size of the table.

A loan expires in the first batch whose time is late enough, so `apply` needs neither a clock nor a timer.
"""

from collections.abc import Mapping, Sequence
from itertools import filterfalse

from callboard.core.state.slot_assignment import Candidate, Claim
from callboard.core.state.slot_records import Loan, SlotTable
from callboard.core.state.table_view import changed_slots

RETURN_S = 600

type Loans = tuple[Loan, ...]
"""The loans of one actor type, oldest first."""


def is_current(loan: Loan, now_s: int) -> bool:
    """Return whether a loan still holds at Unix time `now_s`. One from a clock that was far ahead does not."""
    return abs(now_s - loan.at_s) <= RETURN_S


def expire_loans(loans: Mapping[str, Loans], now_s: int) -> dict[str, Loans]:
    """Return each actor type's loans that still hold. Types keep sharing them. A `now_s` of 0 is an unknown time."""
    distinct = {id(each): each for each in loans.values()}
    kept = {key: tuple(loan for loan in each if not now_s or is_current(loan, now_s)) for key, each in distinct.items()}
    return {kind: kept[id(each)] for kind, each in loans.items() if kept[id(each)]}


def list_claims(loans: Loans, candidates: Sequence[Candidate]) -> list[Claim]:
    """Return the loans as claims for `assign`, or none if no lender can receive slots."""
    receivers = {each.name: each.incarnation for each in candidates if each.receives}
    if receivers.keys().isdisjoint(loan.name for loan in loans):
        return []
    return [Claim(receivers.get(loan.name), loan.slots) for loan in loans]


def update_loans(
    loans: Loans,
    before: SlotTable,
    after: SlotTable,
    *,
    earlier: Sequence[Candidate],
    candidates: Sequence[Candidate],
    now_s: int,
) -> Loans:
    """End the loans of hosts that are back, and lend the slots that departed and draining hosts have just lost.

    Args:
        loans: One actor type's loans before the batch.
        before: Its table before the batch.
        after: Its table after the batch.
        earlier: Its hosts before the batch.
        candidates: Its hosts after the batch.
        now_s: The batch's Unix time.

    Returns:
        Its loans after the batch.
    """
    receivers = {each.name: each.incarnation for each in candidates if each.receives}
    staying = {each.name for each in candidates if not each.draining}
    lenders = {each.incarnation: each.name for each in earlier if each.name not in staying}
    owed = {(slot, receivers[loan.name]) for loan in loans if loan.name in receivers for slot in loan.slots}
    lost: dict[str, list[int]] = {}
    for slot in changed_slots(before.owners, after.owners) if lenders else ():
        # A borrower that departs in the batch of its lender's return gets no claim to the slots that go back.
        if (name := lenders.get(before.owners[slot])) is not None and (slot, after.owners[slot]) not in owed:
            lost.setdefault(name, []).append(slot)
    if not lost and receivers.keys().isdisjoint(loan.name for loan in loans):
        return loans
    kept = []
    void: set[int] = set()
    """The slots that an earlier lender has taken back, or that have a first claim and are being lent again."""
    relent = {slot for slots in lost.values() for slot in slots}
    for loan in loans:
        if loan.name in receivers:
            void.update(slot for slot in loan.slots if after.owners[slot] == receivers[loan.name])
        elif void.isdisjoint(loan.slots):
            kept.append(loan)
            void |= relent.intersection(loan.slots)
        elif rest := tuple(filterfalse(void.__contains__, loan.slots)):
            kept.append(loan._replace(slots=rest))
            void |= relent.intersection(rest)
    added = (Loan(name, now_s, tuple(slots)) for name, slots in lost.items())
    return (*kept, *added)
