"""Helpers that compare the implementation with a reference model, and a base class for such state machines."""

import re
import sys
from collections.abc import Collection, Mapping, Sequence
from fractions import Fraction
from typing import Any, ClassVar

from attrs import define
from hypothesis import HealthCheck, Phase, seed, settings, target
from hypothesis.stateful import RuleBasedStateMachine, invariant, run_state_machine_as_test

from callboard.core.state.slot_records import HandoffSettings, HostNamespace, HostRecord
from harness.checkers.violation import PropertyViolation
from spec.model.exclusive import Member, Server, SlotName
from spec.model.leases import Times

_BLOB = re.compile(r"reproduce_failure\('[^']+', b'([^']*)'\)")
_RULES_OF_GRANTS = {
    "owner": "OwnerAgreement",
    "since": "SingleActivation",
    "pending": "SingleActivation",
    "fence": "FenceMonotonic",
}
"""The rule that depends on each field of a slot. A wrong field makes the later ones wrong too."""


@define
class Effort:
    """The examples and steps that a search ran. `example` is the failing one, for `hypothesis.reproduce_failure`."""

    examples: int = 0
    steps: int = 0
    example: str = ""


def agree(name: str, field: str, found: object, expected: object) -> None:
    """Report a violation of the property `name` if the implementation and the model differ in `field`."""
    if found != expected:
        raise PropertyViolation(name, f"{field}: the implementation has {found}, but the model expects {expected}")


def agree_on_fields(
    name: str, subject: str, fields: Sequence[str], found: Sequence[object], expected: Sequence[object]
) -> None:
    """Compare two tuples whose items are named by `fields`, and report the first field that differs."""
    for field, found_value, expected_value in zip(fields, found, expected, strict=True):
        agree(name, f"{field} of {subject}", found_value, expected_value)


def agree_on_slots(
    name: str,
    fields: Sequence[str],
    found: Mapping[SlotName, Sequence[object]],
    expected: Mapping[SlotName, Sequence[object]],
    subject: str = "slot",
) -> None:
    """Compare a tuple of `fields` for each slot, and report the first slot and field that differ."""
    if found == expected:
        return
    agree(name, f"{subject}s", sorted(found), sorted(expected))
    for kind, slot in expected:
        agree_on_fields(name, f"{subject} {kind}/{slot}", fields, found[kind, slot], expected[kind, slot])


def require(name: str, holds: bool, otherwise: str) -> None:
    """Report a violation of the property `name`, described by `otherwise`, unless a condition holds.

    The message is built even if the check passes. To print large values, raise `PropertyViolation` directly.
    """
    if not holds:
        raise PropertyViolation(name, otherwise)


def as_times(settings: HandoffSettings) -> Times:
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
    agree(
        "LinearizableMembership",
        "incarnations of the members",
        members,
        {name: each.incarnation for name, each in server.members.items()},
    )
    agree("LinearizableMembership", "tombstones", set(namespace.tombstones), server.tombstones)
    found = {}
    for kind, table in namespace.tables.items():
        grants = namespace.grants[kind]
        for slot, owner in enumerate(table.owners):
            pending = set(grants.pending.get(slot, ()))
            found[kind, slot] = (owner, table.since[slot], pending, grants.fences[slot])
    expected = {name: (slot.owner, slot.since, slot.pending, slot.fence) for name, slot in server.slots.items()}
    if found != expected:
        for place, (field, rule) in enumerate(_RULES_OF_GRANTS.items()):
            ours, models = ({name: [each[place]] for name, each in side.items()} for side in (found, expected))
            agree_on_slots(rule, [field], ours, models)


def get_violated_property(failure: BaseException) -> str:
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
            run_state_machine_as_test(tried, settings=make_search_settings(examples - effort.examples, steps))
        except AssertionError as failure:
            if get_violated_property(failure) in properties:
                blob = _BLOB.search(" ".join(failure.__notes__))
                effort.example = blob[1] if blob else ""
                return effort, get_violated_property(failure)
            others.add(get_violated_property(failure) or type(failure).__name__)
    raise NotFoundError(
        f"not found in {effort.examples} examples; other failures: {', '.join(sorted(others)) or 'none'}"
    )


def make_search_settings(examples: int, steps: int) -> settings:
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


def get_step_count(machine: type[Any]) -> int:
    """Return how many steps the machine's examples have in its own tests."""
    return int(machine.TestCase.settings.stateful_step_count)


def as_member(host: HostRecord) -> Member:
    """Convert a host record to the model's type, without an incarnation."""
    details = (host.address, host.labels)
    return Member(0, host.process, host.actor_types, host.weight, details, host.store_id, host.leaving)
