"""Turns the hosts' placement samples into the result of one fault."""

from collections.abc import Collection, Iterable, Sequence

from attrs import evolve, frozen

from harness.checkers.history import Note, RecordedFault
from harness.checkers.placement import SAMPLE_GAP_NS, count_owners, group_samples
from harness.faults.samples import SAMPLED_IDS


@frozen
class Span:
    """An interval, in seconds since the fault began, and how many sampled ids had two owners or none during it."""

    start_s: float
    end_s: float
    duplicated: int
    unserved: int


@frozen
class Result:
    """One fault against one target. `converged_s` counts from the heal; it is None if the hosts never agreed."""

    target: str
    fault: str
    counterexample: str
    healed_s: float
    converged_s: float | None
    duplicated_ids: int
    spans: tuple[Span, ...]

    @property
    def duplicated_s(self) -> float:
        """The time for which some id had two owners."""
        return sum(each.end_s - each.start_s for each in self.spans if each.duplicated)

    @property
    def unserved_s(self) -> float:
        """The time for which some id had no owner."""
        return sum(each.end_s - each.start_s for each in self.spans if each.unserved)

    @property
    def problem(self) -> str:
        """The guarantee that the target violated, or an empty string."""
        if self.duplicated_ids and not self.counterexample:
            return f"{self.duplicated_ids} actor ids had two owners"
        return "placement did not converge" if self.converged_s is None else ""


def find_agreement(samples: Iterable[Note], hosts: Collection[str]) -> tuple[int, int] | None:
    """Return the final interval (ns) in which all hosts served, named the same owners, and each id had exactly one."""
    latest: dict[str, Note] = {}
    interval: tuple[int, int] | None = None
    for sample in sorted(samples, key=lambda each: each.at_ns):
        latest[sample.fields["process"]] = sample
        held = [each.fields for each in latest.values() if sample.at_ns - each.at_ns < SAMPLE_GAP_NS]
        agrees = (
            {each["process"] for each in held if each["serves"]} == set(hosts)
            and len({each["owners"] for each in held}) == 1
            and sorted(number for each in held for number in each["serves"]) == list(range(len(SAMPLED_IDS)))
        )
        interval = (interval[0] if interval else sample.at_ns, sample.at_ns) if agrees else None
    return interval


def has_takeover(fault: RecordedFault, samples: Iterable[Note]) -> bool:
    """Return whether, during a fault, some host served an id that it did not serve when the fault began."""
    for notes in group_samples(samples).values():
        before = next((each.fields["serves"] for each in reversed(notes) if each.at_ns <= fault.begun_ns), ())
        during = (each.fields["serves"] for each in notes if fault.begun_ns < each.at_ns < fault.ended_ns)
        if any(set(served).difference(before) for served in during):
            return True
    return False


def measure(fault: RecordedFault, samples: Sequence[Note], agreed_ns: int | None, counterexample: str) -> Result:
    """Measure from the start of a fault until it has healed and the hosts agree, or else until the last sample."""
    until_ns = max(each.at_ns for each in samples) if agreed_ns is None else max(agreed_ns, fault.ended_ns)

    def to_seconds(at_ns: int) -> float:
        return round(max(0, min(at_ns, until_ns) - fault.begun_ns) / 1e9, 3)

    spans, duplicated = list[Span](), set[int]()
    for start_ns, end_ns, owners in count_owners(samples):
        if end_ns <= fault.begun_ns or start_ns >= until_ns:
            continue
        shared = {number for number, count in owners.items() if count > 1}
        duplicated |= shared
        span = Span(to_seconds(start_ns), to_seconds(end_ns), len(shared), len(SAMPLED_IDS) - len(owners))
        if spans and (spans[-1].duplicated, spans[-1].unserved) == (span.duplicated, span.unserved):
            span = evolve(span, start_s=spans.pop().start_s)
        spans.append(span)
    converged_s = None if agreed_ns is None else round((until_ns - fault.ended_ns) / 1e9, 3)
    healed_s = to_seconds(fault.ended_ns)
    return Result(fault.target, fault.kind, counterexample, healed_s, converged_s, len(duplicated), tuple(spans))
