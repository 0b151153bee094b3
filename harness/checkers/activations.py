"""Checks `SingleActivation`, `TurnBased`, and exactly one activation after the heal (`EventuallyServed`).

Actors record two readings of the shared clock inside each turn. Overlapping intervals therefore prove that the turns
overlapped.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from attrs import evolve, frozen
from msgspec import convert

from harness.checkers.history import History, Operation, Outcome
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised

TURN = "turn"
"""Note of one turn: host, incarnation, actor, fence, begun_ns, ended_ns, chain (of calls, if reentrant)."""
DEFINITE = "definite "
"""Prefix of definite errors in live runs. Other failed calls had no effect, but may have run a turn."""
NO_TURNS = "no actor had a turn"


@frozen
class Turn:
    """One turn of one actor in one incarnation of a host. `fence` is 0 where the policy has none."""

    actor: str
    host: str
    incarnation: int
    begun_ns: int
    ended_ns: int
    fence: int = 0
    chain: str = ""
    slot: int = -1
    """Only the hosts of live runs note the actor's slot."""

    @property
    def place(self) -> tuple[str, int]:
        """Host and incarnation."""
        return (self.host, self.incarnation)

    def __str__(self) -> str:
        return (
            f"{self.actor} in {self.host}/{self.incarnation} under fence {self.fence}: "
            f"[{self.begun_ns / 1e6:.3f}, {self.ended_ns / 1e6:.3f}] ms"
        )


def group_turns(history: History) -> dict[str, list[Turn]]:
    """Group turns by actor, sorted by start time."""
    by_actor: dict[str, list[Turn]] = {}
    for note in history.iter_notes(TURN):
        turn = convert(note.fields, Turn)
        by_actor.setdefault(turn.actor, []).append(turn)
    for turns in by_actor.values():
        turns.sort(key=lambda turn: (turn.begun_ns, turn.ended_ns))
    return by_actor


def check_single_activation(history: History) -> CheckResult:
    """Check that an actor's turns never overlap across incarnations, and that their fencing tokens never decrease."""
    by_actor = group_turns(history)
    overlaps, stale = list(_find_overlaps(by_actor, same_place=False)), list(_find_stale(by_actor))
    stats = _compute_stats(by_actor) | {"duplicates": len(overlaps) + len(stale)}
    for what, pairs in (
        ("two incarnations run one actor concurrently", overlaps),
        ("a turn started with a stale fencing token", stale),
    ):
        if pairs:
            first, second = pairs[0]
            lines = (what, f"  {first}", f"  {second}")
            return CheckResult("single_activation", Verdict.INVALID, lines, stats)
    return pass_if_exercised("single_activation", "turns", stats, NO_TURNS)


def _find_stale(by_actor: Mapping[str, Sequence[Turn]]) -> Iterable[tuple[Turn, Turn]]:
    """Yield (newer, stale) pairs, where the stale turn started later but has a lower fencing token."""
    for turns in by_actor.values():
        highest: Turn | None = None
        for turn in turns:
            if highest is not None and turn.fence < highest.fence and turn.begun_ns > highest.begun_ns:
                yield highest, turn
            if highest is None or turn.fence > highest.fence:
                highest = turn


def check_definite(history: History) -> CheckResult:
    """Check `DefiniteOrUnknown`: no operation reported as not executed ran a turn."""
    failed: dict[str, Operation] = {
        str(operation.number): operation for operation in history.operations if operation.outcome is Outcome.FAIL
    }
    for note in history.iter_notes(TURN):
        operation = failed.get(note.fields.get("token", ""))
        if operation is not None:
            host = note.fields["host"]
            text = f"operation {operation.number} had a turn in {host}, and failed with {operation.error}"
            return CheckResult("definite", Verdict.INVALID, (text,), {"failed": len(failed)})
    return CheckResult("definite", Verdict.VALID, (), {"failed": len(failed)})


def check_one_turn(history: History) -> CheckResult:
    """Check `DefiniteOrUnknown`: a call that started a turn is neither retried nor reported as not executed."""
    turns = Counter(note.fields["token"] for note in history.iter_notes(TURN) if note.fields.get("token"))
    stats = {"calls": len(turns)}
    definite = tuple(each for each in history.operations if each.error.startswith(DEFINITE))
    problems = [f"operation {token} had {count} turns" for token, count in turns.items() if count > 1]
    problems += check_definite(evolve(history, operations=definite)).explanation
    if problems:
        return CheckResult("one_turn", Verdict.INVALID, tuple(problems[:20]), stats)
    return pass_if_exercised("one_turn", "calls", stats, NO_TURNS)


def check_turn_based(history: History) -> CheckResult:
    """Check that an actor's turns in one incarnation never overlap, except within a reentrant call chain."""
    by_actor = group_turns(history)
    stats = _compute_stats(by_actor)
    for first, second in _find_overlaps(by_actor, same_place=True):
        if not first.chain or first.chain != second.chain:
            lines = ("two turns of one actor overlap in one host", f"  {first}", f"  {second}")
            return CheckResult("turn_based", Verdict.INVALID, lines, stats)
    return pass_if_exercised("turn_based", "turns", stats, NO_TURNS)


def check_exactly_one(history: History) -> CheckResult:
    """Check that every actor called after recovery runs in exactly one incarnation."""
    by_actor, stats = group_turns(history), {"actors": 0}
    for settled in history.iter_notes("settled"):
        for actor in settled.fields["actors"]:
            stats["actors"] += 1
            places = {turn.place: turn for turn in by_actor.get(actor, ()) if turn.begun_ns >= settled.at_ns}
            if len(places) != 1:
                what = "nowhere" if not places else f"in {len(places)} places"
                text = f"actor {actor} runs {what} after the cluster settled"
                return CheckResult(
                    "exactly_one", Verdict.INVALID, (text, *(f"  {turn}" for turn in places.values())), stats
                )
    return pass_if_exercised("exactly_one", "actors", stats, "the run ended before the cluster settled")


def _find_overlaps(by_actor: Mapping[str, Sequence[Turn]], *, same_place: bool) -> Iterable[tuple[Turn, Turn]]:
    """Yield overlapping pairs of turns, using a sweep line."""
    for turns in by_actor.values():
        still_open: list[Turn] = []
        for turn in turns:
            still_open = [other for other in still_open if other.ended_ns > turn.begun_ns]
            for other in still_open:
                if (other.place == turn.place) is same_place:
                    yield other, turn
            still_open.append(turn)


def _compute_stats(by_actor: Mapping[str, Sequence[Turn]]) -> dict[str, int]:
    moves = sum(before.place != after.place for turns in by_actor.values() for before, after in pairwise(turns))
    return {"actors": len(by_actor), "turns": sum(map(len, by_actor.values())), "moves": moves}
