"""Base for the state machines in this directory. It counts their work and sets Hypothesis targets."""

from __future__ import annotations

import re
import sys
from collections.abc import Collection
from fractions import Fraction
from typing import Any, ClassVar

from attrs import define
from hypothesis import HealthCheck, Phase, seed, settings, target
from hypothesis.stateful import RuleBasedStateMachine, invariant, run_state_machine_as_test

from callboard.core.state.slot_records import HandoffSettings, HostNamespace, HostRecord
from harness.checkers.violation import PropertyViolation
from spec.model.exclusive import Member, Server
from spec.model.leases import Times

_BLOB = re.compile(r"reproduce_failure\('[^']+', b'([^']*)'\)")


@define
class Effort:
    """Counts examples and steps of a search. `example`: the one that failed, for `hypothesis.reproduce_failure`."""

    examples: int = 0
    steps: int = 0
    example: str = ""


def agree(name: str, found: object, expected: object) -> None:
    """Report a violation of the property `name` if the implementation and the model differ."""
    if found != expected:
        raise PropertyViolation(name, f"the implementation has {found}, but the model expects {expected}")


def require(name: str, holds: bool, otherwise: str) -> None:
    """Report a violation of the property `name`, described by `otherwise`, unless a condition holds."""
    if not holds:
        raise PropertyViolation(name, otherwise)


def times_of(settings: HandoffSettings) -> Times:
    """Convert handoff settings to the models' type."""
    return Times(
        settings.lease_ms,
        settings.drain_ms,
        settings.margin_ms,
        settings.tick_ms,
        Fraction(settings.rate_error_ppm, 1_000_000),
        settings.failure_timeout_ms,
        settings.max_isolation_ms,
    )


def agree_on_grants(namespace: HostNamespace, server: Server) -> None:
    """Compare the members, tombstones and grants of an `exclusive` namespace with the model."""
    members = {name: member.incarnation for name, member in namespace.members.items()}
    agree("LinearizableMembership", members, {name: each.incarnation for name, each in server.members.items()})
    agree("LinearizableMembership", set(namespace.tombstones), server.tombstones)
    found = {}
    for kind, table in namespace.tables.items():
        grants = namespace.grants[kind]
        for slot, owner in enumerate(table.owners):
            pending = set(grants.pending.get(slot, ()))
            found[kind, slot] = (owner, table.since[slot], pending, grants.fences[slot])
    expected = {name: (slot.owner, slot.since, slot.pending, slot.fence) for name, slot in server.slots.items()}
    if found != expected:
        wrong = {name: (found.get(name), each) for name, each in expected.items() if found.get(name) != each}
        raise PropertyViolation("OwnerAgreement", f"(owner, since, pending, fence) in code and model: {wrong}")


def name_of(failure: BaseException) -> str:
    """Return the name of the violated property, or an empty string for other failures."""
    return failure.name if isinstance(failure, PropertyViolation) else ""


class SideBySide(RuleBasedStateMachine):
    """Runs the implementation and its model side by side, and compares them after every step."""

    effort: ClassVar[Effort] = Effort()

    def __init__(self) -> None:
        super().__init__()
        self._targets: dict[str, float] = {}
        SideBySide.effort.examples += 1

    @invariant()
    def count_step(self) -> None:
        SideBySide.effort.steps += 1

    def aim(self, label: str, value: float) -> None:
        """Steer Hypothesis toward examples that maximize this value."""
        self._targets[label] = max(value, self._targets.get(label, value))

    def finish(self) -> None:
        """Check what must hold at the end of an example that did not fail."""

    def teardown(self) -> None:
        if sys.exc_info()[0] is None:  # do not hide a failure behind its consequences
            self.finish()
        for label, value in sorted(self._targets.items()):
            target(value, label=label)


class NotFoundError(Exception):
    """The search ended without a failure."""


def search(
    machine: type[RuleBasedStateMachine], *, examples: int, steps: int, properties: Collection[str]
) -> tuple[Effort, str]:
    """Search for a violation of one of `properties`, without shrinking. Return the effort and the property.

    Other failures are ignored. The result depends on the loaded modules, whose constants Hypothesis draws from.

    Raises:
        NotFoundError: No example violated them. The message lists the other failures.
    """
    SideBySide.effort = effort = Effort()
    others: set[str] = set()
    attempt = 0
    while effort.examples < examples:
        attempt += 1
        tried = seed(attempt)(type(machine.__name__, (machine,), {}))
        try:
            run_state_machine_as_test(tried, settings=bounded(examples - effort.examples, steps))
        except AssertionError as failure:
            if name_of(failure) in properties:
                blob = _BLOB.search(" ".join(failure.__notes__))
                effort.example = blob[1] if blob else ""
                return effort, name_of(failure)
            others.add(name_of(failure) or type(failure).__name__)
    raise NotFoundError(
        f"not found in {effort.examples} examples; other failures: {', '.join(sorted(others)) or 'none'}"
    )


def bounded(examples: int, steps: int) -> settings:
    """Return settings that limit the examples and their steps, without shrinking."""
    return settings(
        max_examples=examples,
        stateful_step_count=steps,
        deadline=None,
        database=None,
        phases=[Phase.generate],  # the target phase does not respect max_examples
        report_multiple_bugs=False,
        print_blob=True,
        suppress_health_check=list(HealthCheck),
    )


def steps_of(machine: type[Any]) -> int:
    """Return how many steps the machine's examples have in its own tests."""
    return int(machine.TestCase.settings.stateful_step_count)


def as_member(host: HostRecord) -> Member:
    """Convert a host record to the model's type, without an incarnation."""
    details = (host.address, host.labels)
    return Member(0, host.process, host.actor_types, host.weight, details, host.store_id, host.leaving)
