"""Checks a sharded service from the outside, by the probes that its processes acknowledged.

Only the prober's clock is trusted. A request that was sent after another had been acknowledged also ran after it.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from math import inf
from operator import attrgetter

from attrs import frozen

from harness.checkers.history import History, RecordedFault
from harness.checkers.processes import MS
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised

ACK = "ack"
"""Note of an acknowledged probe, with the fields of `Ack`."""
UNFENCED = "unfenced"
"""Note of the first probe that a `service` answered with status 200, but with a `body` that is not a fence."""
SERVED = "served"
"""Note of a wait until all shards and services serve. `problems` is empty if they did. `is_last` follows the heal."""
SHOWN_MAX = 4
EXPIRED_BEFORE_HEAL_MS = 800
"""If a former owner stopped this long before its polls worked again, then it has a deadline, which is too late."""
RELEASED_WITHIN_MS = 1500
"""If the next owner began this soon after a slow probe, then the former owner's lease had not expired: it released."""
ASKED_WITHIN_MS = 200
"""A former owner is asked this soon after the next one has begun. If it serves only later, the shard has returned."""
DEADLINE_RULE = "check the deadline in every request, and never extend it after an error"
SENDING_RULE = "count valid_ms from before the poll was sent, not from its reply"
OMITTED_RULE = "serve exactly the shards of the last reply, and drop those that it omits"
FENCE_RULE = "use the fence of the last reply unchanged, and reload a shard whose fence is new"
HOLDING_RULE = "list a shard in `holding` until its last request has finished"
LONG_REQUEST_RULE = "at the end of a long request, check the deadline of its own shard, not that of the last reply"
REFUSAL_RULE = "answer with the fence alone, and refuse a shard that the last reply omits with another status than 200"
VALIDITY_RULE = "take the deadline from the valid_ms of each reply, even if that is 0"


@frozen
class Ack:
    """A probe that a service has answered with a fence.

    Attributes:
        process: The service and the number of its start, as in "s1/2".
        held_ms: For how long the service was asked to work on the probe, and did.
    """

    shard: int
    fence: int
    process: str
    sent_ns: int
    received_ns: int
    held_ms: int = 0

    @property
    def service(self) -> str:
        """The name that all processes of this service share."""
        return self.process.partition("/")[0]

    @property
    def working_ns(self) -> int:
        """The service worked on the probe at this time or later."""
        return self.sent_ns + self.held_ms * MS


@frozen
class Overlap:
    """The probes that one former owner acknowledged, although it worked on them after `newer` had been acknowledged."""

    newer: Ack
    stale: Sequence[Ack]

    @property
    def duration_ms(self) -> int:
        """How long after the next owner had begun the former one provably served."""
        return (max(each.working_ns for each in self.stale) - self.newer.received_ns) // MS


def list_acks(history: History) -> list[Ack]:
    """Return the acknowledged probes, in the order of their replies."""
    return [Ack(**note.fields, received_ns=note.at_ns) for note in history.iter_notes(ACK)]


def group_tenures(acks: Iterable[Ack]) -> dict[int, list[list[Ack]]]:
    """Return each shard's tenures, the earliest first. A tenure is what one process acknowledged under one fence."""
    key, found = attrgetter("shard", "process", "fence"), dict[int, list[list[Ack]]]()
    tenures = [list(same) for _, same in groupby(sorted(acks, key=key), key)]
    for tenure in sorted(tenures, key=lambda each: each[0].received_ns):
        found.setdefault(tenure[0].shard, []).append(tenure)
    return found


def find_overlaps(acks: Iterable[Ack]) -> list[Overlap]:
    """Return the violations of "one owner", the earliest first."""
    found = []
    for tenures in group_tenures(acks).values():
        for tenure in tenures:
            newer = next((other[0] for other in tenures if other[0].fence > tenure[0].fence), None)
            if newer and (stale := [each for each in tenure if each.working_ns > newer.received_ns]):
                found.append(Overlap(newer, stale))
    return sorted(found, key=lambda each: each.stale[0].received_ns)


def count_moves(acks: Iterable[Ack]) -> int:
    """Count how often a shard got a new fence or a new process."""
    return sum(len(tenures) - 1 for tenures in group_tenures(acks).values())


def check_one_owner(history: History) -> CheckResult:
    """Check that no former owner acknowledged a probe that it worked on after a higher fence had been acknowledged."""
    acks = list_acks(history)
    stats = {"probes": len(acks), "slow_probes": sum(each.held_ms > 0 for each in acks), "moves": count_moves(acks)}
    if not (overlaps := find_overlaps(acks)):
        return pass_if_exercised("shard_owner", "moves", stats, "no shard was served by a second owner")
    first, *others = overlaps
    lines = [*_describe_overlap(first, history), f"the rule that was probably broken: {_guess_rule(first, history)}"]
    if others:
        lines.append(f"{len(others)} later overlaps may have the same cause")
    return CheckResult("shard_owner", Verdict.INVALID, tuple(lines), stats | {"overlaps": len(overlaps)})


def _describe_overlap(overlap: Overlap, history: History) -> Iterator[str]:
    newer, stale = overlap.newer, overlap.stale[0]
    late = f"{stale.process} served it {overlap.duration_ms} ms after {newer.process} had begun"
    yield f"shard {stale.shard} had two owners: {late}"
    yield f"{newer.process} had acknowledged fence {newer.fence} at {newer.received_ns / MS:.3f} ms"
    held = f", and on which it worked until {stale.working_ns / MS:.3f} ms" if stale.held_ms else ""
    yield f"{stale.process} acknowledged fence {stale.fence} for a probe sent at {stale.sent_ns / MS:.3f} ms{held}"
    faults = ", and ".join(map(describe_fault, _list_active(history, newer.received_ns, stale.working_ns)))
    yield f"the fault: {faults or 'none, the shard moved in an ordinary handoff'}"


def describe_fault(fault: RecordedFault) -> str:
    """Name a fault, its mode if it has one, and its target."""
    mode = f" ({fault.parameters['mode']})" if "mode" in fault.parameters else ""
    return f"{fault.kind}{mode} of {fault.target}"


def _list_active(history: History, *times_ns: int) -> list[RecordedFault]:
    return [each for each in history.faults if any(each.begun_ns <= at_ns <= each.ended_ns for at_ns in times_ns)]


def _list_hit_services(fault: RecordedFault) -> set[str]:
    """Return the services that a fault hit, or whose agents it hit. Agent a1 runs beside service s1."""
    return {f"s{name[1:]}" for name in fault.target.split(",") if name[0] in "as" and name[1:].isdecimal()}


def _guess_rule(overlap: Overlap, history: History) -> str:
    """Tell the mistakes apart by what the former owner could know when it served too long."""
    delays_ms = [(each.sent_ns - overlap.newer.received_ns) / MS for each in overlap.stale]
    if max(delays_ms) <= 0:  # it refused every probe that was sent afterwards
        return HOLDING_RULE if -max(delays_ms) < RELEASED_WITHIN_MS else LONG_REQUEST_RULE
    for fault in _list_active(history, overlap.newer.received_ns):
        if overlap.stale[0].service not in _list_hit_services(fault):
            continue
        if fault.kind == "partition":  # its agent answered, but had no lease to lend
            return VALIDITY_RULE
        if fault.kind in {"polls", "pause", "kill"}:
            has_expired = (fault.ended_ns - overlap.stale[-1].received_ns) // MS > EXPIRED_BEFORE_HEAL_MS
            is_late = fault.parameters.get("mode") == "late_replies" or (fault.kind == "polls" and has_expired)
            return SENDING_RULE if is_late else DEADLINE_RULE
    return OMITTED_RULE if min(delays_ms) < ASKED_WITHIN_MS else FENCE_RULE  # its polls were answered


def check_fences_rise(history: History) -> CheckResult:
    """Check that each new owner of a shard has a higher fence than all owners that had served before it began."""
    shards, problems = group_tenures(list_acks(history)), []
    for shard, tenures in shards.items():
        for place, (first, *_) in enumerate(tenures):
            problems += [
                f"shard {shard}: {first.process} began with fence {first.fence} at {first.sent_ns / MS:.3f} ms, "
                f"after {earlier.process} had acknowledged fence {earlier.fence}"
                for earlier, *_ in tenures[:place]
                if earlier.fence == first.fence or (earlier.fence > first.fence and earlier.received_ns < first.sent_ns)
            ]
    stats = {"new_fences": sum(len(tenures) - 1 for tenures in shards.values())}
    # A process that forgets to check for the shard has no fence to show, so `check_one_owner` cannot see it serve.
    unfenced = [
        "shard {shard}: {service} answered with status 200 and {body!r}, which is not a fence".format_map(note.fields)
        for note in history.iter_notes(UNFENCED)
    ]
    if found := unfenced or problems:
        rule = f"the rule that was probably broken: {REFUSAL_RULE if unfenced else FENCE_RULE}"
        return CheckResult("shard_fences", Verdict.INVALID, (*found[:SHOWN_MAX], rule), stats)
    return pass_if_exercised("shard_fences", "new_fences", stats, "no shard was served by a second owner")


def has_violation(history: History) -> bool:
    """Return whether a shard has had two owners, or a wrong fence. No later probe can undo that."""
    return any(check(history).verdict is Verdict.INVALID for check in (check_one_owner, check_fences_rise))


def check_served(history: History) -> CheckResult:
    """Check that every shard was served, and that every service served, at the start and after each heal."""
    notes = list(history.iter_notes(SERVED))
    gaps_ns = (
        later.received_ns - earlier.received_ns
        for _, acks in groupby(sorted(list_acks(history), key=attrgetter("shard")), attrgetter("shard"))
        for earlier, later in pairwise(acks)
    )
    stats = {"shards": sum(note.fields["shards"] for note in notes if note.fields["is_last"])}
    stats |= {"recoveries": max(0, len(notes) - 1), "longest_pause_ms": max(gaps_ns, default=0) // MS}
    for note in notes:
        if problems := note.fields["problems"]:
            healed = [each for each in history.faults if each.begun_ns < note.at_ns]  # recorded as they end
            when = f"after the {describe_fault(healed[-1])} had healed" if healed else "before any fault"
            return CheckResult("shards_served", Verdict.INVALID, (f"{when}, {problems[0]}", *problems[1:]), stats)
    return pass_if_exercised("shards_served", "shards", stats, "the run ended before the last probes")


def find_idle_faults(history: History) -> Iterator[str]:
    """Name each fault of a service or agent that gave no shard of that service a new fence, and so tested nothing."""
    moves = [
        (earlier[0].service, later[0].received_ns)
        for tenures in group_tenures(list_acks(history)).values()
        for earlier, later in pairwise(tenures)
    ]
    for fault in history.faults:
        until_ns = min((each.begun_ns for each in history.faults if each.begun_ns > fault.ended_ns), default=inf)
        lost = {service for service, at_ns in moves if fault.begun_ns < at_ns < until_ns}
        if fault.effect and (hit := _list_hit_services(fault)) and not hit & lost:
            yield f"no shard of {min(hit)} moved, in spite of the {describe_fault(fault)}"
