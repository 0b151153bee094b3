"""Checks `Convergence` and `OwnerAgreement` after the heal, and measures duplicate owners."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise, takewhile
from typing import Any

from harness.checkers.history import History, Note
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised

PLACEMENT = "placement"
"""Note of what one process holds: process, version, owners, serves."""
SAMPLE_GAP_NS = 1_000_000_000
"""A process that recorded no sample for this long was frozen or dead, and served nothing."""


def group_samples(notes: Iterable[Note]) -> dict[str, list[Note]]:
    """Return the placement notes by process, in time order."""
    samples: dict[str, list[Note]] = {}
    for note in sorted((each for each in notes if each.kind == PLACEMENT), key=lambda each: each.at_ns):
        samples.setdefault(note.fields["process"], []).append(note)
    return samples


def _describe_difference(held: Mapping[str, Any], newest: Mapping[str, Any]) -> str:
    if held["version"] != newest["version"]:
        return f"holds version {held['version']}; the newest is {newest['version']}"
    if held["owners"] != newest["owners"]:
        return f"holds version {held['version']}, but disagrees with the leader on owners"
    served, owned = set(held["serves"]), set(newest["owned"].get(held["process"], ()))
    if served - owned:
        return f"holds the newest table, but serves {len(served - owned)} sampled ids of other hosts"
    if owned - served:
        return f"holds the newest table, but does not serve {len(owned - served)} of its sampled ids"
    return ""


def find_laggards(samples: Mapping[str, list[Note]], newest: Mapping[str, Any]) -> list[str]:
    """Return a line for each process whose last sample differs from `newest`, the fields of a `newest` note."""
    differences = {
        name: _describe_difference(samples[name][-1].fields, newest) if name in samples else "holds no table"
        for name in newest["processes"]
    }
    return [f"{name} {difference}" for name, difference in differences.items() if difference]


def find_convergence(samples: Mapping[str, list[Note]], newest: Mapping[str, Any]) -> int:
    """Return since when (ns) all processes have agreed with `newest`. There must be no laggards."""
    times_ns = []
    for name in newest["processes"]:
        *_, first = takewhile(lambda note: not _describe_difference(note.fields, newest), reversed(samples[name]))
        times_ns.append(first.at_ns)
    return max(times_ns)


def check_convergence(history: History) -> CheckResult:
    """Return whether every live process held the newest table and the leader's owners in time, at each `newest` note.

    Each host must also serve exactly the ids that it owns. The checker is exercised only if the table changed after
    the workload began. `took_ms` counts from the heal to the first agreement.
    """
    checker, stats = "placement_converges", dict[str, int]()
    for end in history.iter_notes("newest"):
        newest, samples = end.fields, group_samples(each for each in history.notes if each.at_ns <= end.at_ns)
        late = f"no convergence within {newest['within_ms'] / 1000:g} s of {newest['after']}"
        if newest["version"] is None:
            return CheckResult(checker, Verdict.INVALID, (late, "  no leader had a table of exactly the running hosts"))
        laggards = find_laggards(samples, newest)
        stats |= {"processes": len(newest["processes"]), "behind": len(laggards)}
        if laggards:
            return CheckResult(checker, Verdict.INVALID, (late, *(f"  {line}" for line in laggards)), stats)
        converged_ns = find_convergence(samples, newest)
        took_ms = max(0, converged_ns - newest["since_ns"]) // 1_000_000
        stats["changes"] = newest["version"] - newest["initial_version"]
        stats.setdefault("took_ms", took_ms)
        if took_ms > newest["within_ms"]:
            return CheckResult(checker, Verdict.INVALID, (f"{late}: it took {took_ms / 1000:.1f} s",), stats)
        if end.at_ns - converged_ns < newest["hold_ms"] * 1_000_000:
            text = f"{late}: no agreement lasted {newest['hold_ms'] / 1000:g} s"
            return CheckResult(checker, Verdict.INVALID, (text,), stats)
    if not stats:
        return CheckResult(checker, Verdict.NOT_EXERCISED, ("the run ended before the heal",))
    return pass_if_exercised(checker, "changes", stats, "the table never changed")


def count_owners(samples: Iterable[Note]) -> Iterator[tuple[int, int, Counter[int]]]:
    """Yield consecutive intervals (ns), each with the number of processes ready to serve each sampled actor id.

    A process counts between two of its samples only if both say that it serves the id.
    """
    events: list[tuple[int, bool, str, set[int]]] = []
    for name, notes in group_samples(samples).items():
        for before, after in pairwise(notes):
            if 0 < after.at_ns - before.at_ns < SAMPLE_GAP_NS:
                served = set(before.fields["serves"]) & set(after.fields["serves"])
                events += [(before.at_ns, True, name, served), (after.at_ns, False, name, set())]
    events.sort(key=lambda event: event[:2])
    serving: dict[str, set[int]] = {}
    for (at_ns, _, name, served), (next_ns, *_) in pairwise(events):
        serving[name] = served
        if next_ns > at_ns:
            yield at_ns, next_ns, Counter(each for ids in serving.values() for each in ids)


def measure_duplicates(history: History) -> tuple[int, float]:
    """Return how many sampled actor ids had two processes ready to serve them, and for how many seconds in all."""
    duplicated, total_ns = set[int](), 0
    for start_ns, end_ns, owners in count_owners(history.notes):
        if shared := {each for each, count in owners.items() if count > 1}:
            duplicated |= shared
            total_ns += end_ns - start_ns
    return len(duplicated), total_ns / 1e9
