"""The console's view of one type's owners over time: a row for each recorded change, newest first."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice

from callboard.core.state.owner_history import iter_owner_steps
from callboard.core.state.slot_records import HostNamespace, LostSlots, OwnerStep
from callboard.server.admin.owners import describe_cause, list_current_owners

ROWS_MAX = 40
CELLS_MAX = 64
"""Up to this many slots, a row has each slot's owner. With more, it has each owner's share."""
SHARES_MAX = 24
NAMED_MAX = 4
"""The most hosts or slots that one line lists."""
MOVES_MAX = 6


def render_timeline(namespace: HostNamespace, actor_type: str) -> dict[str, object]:
    """Render the latest changes of a type's owners, each with the owners that it left and its causes."""
    owners = list_current_owners(namespace, actor_type)
    counts, rows = Counter(owners), []
    steps = iter_owner_steps(namespace, actor_type)
    for step in islice(steps, ROWS_MAX):
        moved = [(lost, lost.slots) for lost in step.losses]
        gained = Counter(owners[slot] for _, slots in moved for slot in slots)
        row: dict[str, object] = {"at_s": step.at_s, "moves": list(islice(_group_moves(step, owners), MOVES_MAX))}
        if len(owners) <= CELLS_MAX:
            row |= {"owners": list(owners), "moved": [slot for _, slots in moved for slot in slots]}
        else:
            row["shares"] = _list_shares(counts, gained)
        rows.append(row)
        counts -= gained
        for lost, slots in moved:
            counts[lost.name] += len(slots)
            for slot in slots:
                owners[slot] = lost.name
    return {"begins_s": namespace.owner_history.begins_s, "rows": rows, "has_more": next(steps, None) is not None}


def _list_shares(counts: Counter[str], gained: Counter[str]) -> list[tuple[str | None, int, int]]:
    """Return each owner's name, slots and gained slots. In a large fleet, None stands for most of them."""
    names = sorted(counts, key=lambda name: (-gained[name], name))
    shown, rest = (names, []) if len(names) <= SHARES_MAX else (names[:NAMED_MAX], names[NAMED_MAX:])
    shares: list[tuple[str | None, int, int]] = [(name, counts[name], gained[name]) for name in shown]
    if rest:
        shares.append((None, sum(counts[name] for name in rest), sum(gained[name] for name in rest)))
    return shares


def _group_moves(step: OwnerStep, owners: Sequence[str]) -> Iterator[dict[str, object]]:
    """Yield one line for each cause of a step."""
    by_cause: defaultdict[object, list[LostSlots]] = defaultdict(list)
    for lost in step.losses:
        by_cause[lost.cause, lost.detail].append(lost)
    for losses in by_cause.values():
        slots = sorted(slot for lost in losses for slot in lost.slots)
        yield {
            "count": len(slots),
            "slots": slots if len(slots) <= NAMED_MAX else [],
            "to": _format_names({owners[slot] for slot in slots}),
            "reason": describe_cause(losses[0].cause, _format_names({lost.name for lost in losses}), losses[0].detail),
        }


def _format_names(names: set[str]) -> str:
    shown = [name or "nobody" for name in sorted(names)[:NAMED_MAX]]
    return ", ".join(shown) + (f" and {len(names) - NAMED_MAX:,} more" if len(names) > NAMED_MAX else "")
