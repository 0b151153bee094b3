"""Checks `MessagesApplyOnce`, `MessagesArrive` and `EntriesFollowState` on the books of `harness.cluster.transfers`."""

from itertools import product, zip_longest
from typing import Any

from harness.checkers.history import History
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised

CHECKER = "transfers"


def list_entry_problems(history: History) -> list[str]:
    """Describe each read in which an account's entries differed from its state."""
    text = "the entries and the state of account {account} differ in {line!r}"
    return [text.format_map(note.fields) for note in history.iter_notes("statement")]


def check_transfers(history: History) -> CheckResult:
    """Check that money is conserved, and that each account has received what each other has sent, in that order."""
    books: dict[str, Any] = next((note.fields["books"] for note in history.iter_notes("books")), {})
    all_sent = [transfer for book in books.values() for ids in book["sent"].values() for transfer in ids]
    acknowledged = {transfer for note in history.iter_notes("paid") for transfer in note.fields["transfers"]}
    problems = list_entry_problems(history)[:1]
    if total := sum(book["cents"] for book in books.values()):
        problems.append(f"the balances add up to {total} cents instead of 0")
    if missing := acknowledged.difference(all_sent):
        problems.append(f"transfer {min(missing)} was acknowledged, but is in no book")
    for sender, receiver in product(books, repeat=2):
        pairs = zip_longest(books[sender]["sent"].get(receiver, ()), books[receiver]["received"].get(sender, ()))
        for number, (sent, received) in enumerate(pairs, 1):
            if sent != received:
                problems.append(f"message {number} from {sender} to {receiver}: sent {sent!r}, received {received!r}")
                break
    stats = {"messages": len(all_sent)}
    if problems:
        return CheckResult(CHECKER, Verdict.INVALID, tuple(problems), stats)
    return pass_if_exercised(CHECKER, "messages", stats, "no account sent a message")
