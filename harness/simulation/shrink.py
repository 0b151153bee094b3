"""Minimizes a failing plan while preserving the violated property."""

from collections.abc import Callable, Iterator

from attrs import evolve

from harness.simulation.plan import Plan
from harness.simulation.run import run_plan

RUNS_MAX = 200


def shrink(plan: Plan, check: Callable[[Plan], str] = lambda plan: run_plan(plan).violated) -> Plan:
    """Return the smallest plan found by delta debugging that violates the same property.

    Args:
        plan: The failing plan.
        check: Returns the name of the property that a plan violates. Called on at most `RUNS_MAX` candidates.
    """
    wanted = check(plan)
    if not wanted:
        return plan
    left = [RUNS_MAX]

    def breaks(candidate: Plan) -> bool:
        left[0] -= 1
        return left[0] >= 0 and check(candidate) == wanted

    best = _remove_faults(plan, breaks)
    changed = True
    while changed and left[0] > 0:
        changed = False
        for candidate in _iter_simpler_plans(best):
            if breaks(candidate):
                best, changed = _remove_faults(candidate, breaks), True
                break
    return best


def _remove_faults(plan: Plan, breaks: Callable[[Plan], bool]) -> Plan:
    faults, part = list(plan.faults), max(1, len(plan.faults) // 2)
    while faults:
        at, progress = 0, False
        while at < len(faults):
            kept = faults[:at] + faults[at + part :]
            if breaks(evolve(plan, faults=tuple(kept))):
                faults, progress = kept, True
            else:
                at += part
        if part == 1 and not progress:
            break
        part = max(1, part // 2)
    return evolve(plan, faults=tuple(faults))


def _iter_simpler_plans(plan: Plan) -> Iterator[Plan]:
    if plan.hosts > 1:
        yield evolve(plan, hosts=plan.hosts - 1)
    if plan.callers > 1:
        yield evolve(plan, callers=plan.callers - 1)
    last_ms = max((fault.at_ms + fault.for_ms for fault in plan.faults), default=0) + 500
    if last_ms < plan.duration_ms:
        yield evolve(plan, duration_ms=last_ms)
    for at, fault in enumerate(plan.faults):
        if fault.for_ms > 500:
            shorter = evolve(fault, for_ms=fault.for_ms // 2)
            yield evolve(plan, faults=(*plan.faults[:at], shorter, *plan.faults[at + 1 :]))
