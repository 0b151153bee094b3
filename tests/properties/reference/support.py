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

from callboard.core.state.slot_records import HandoffSettings, HostNamespace
from harness.checkers.violation import PropertyViolation
from spec.model.exclusive import Server
from spec.model.leases import Times

_BLOB = re.compile(r"reproduce_failure\('[^']+', b'([^']*)'\)")


@define
class Effort:
    """Counts examples and steps of a search. `example`: the one that failed, for `hypothesis.reproduce_failure`."""

    examples: int = 0
    steps: int = 0
    example: str = ""


class Disagreement(AssertionError):
    """Implementation and model are not of one mind; `name` is the property that they disagree about."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(f"{name}: {text}")
        self.name = name


def agree(name: str, found: object, expected: object) -> None:
    """Fail unless the implementation has what the model has."""
    if found != expected:
        raise Disagreement(name, f"the implementation has {found}, the model {expected}")


def times_of(settings: HandoffSettings) -> Times:
    """As the models know them."""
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
    """Fail unless a namespace of policy `exclusive` has the members, tombstones and rights that its model has."""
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
        raise Disagreement("OwnerAgreement", f"(owner, since, pending, fence) in code and model: {wrong}")


def name_of(failure: BaseException) -> str:
    """The property that a failure is about; empty if it names none."""
    return failure.name if isinstance(failure, (Disagreement, PropertyViolation)) else ""


class SideBySide(RuleBasedStateMachine):
    """Implementation and model, compared after every step."""

    effort: ClassVar[Effort] = Effort()

    def __init__(self) -> None:
        super().__init__()
        self._aims: dict[str, float] = {}
        SideBySide.effort.examples += 1

    @invariant()
    def counted(self) -> None:
        SideBySide.effort.steps += 1

    def aim(self, label: str, value: float) -> None:
        """Hypothesis prefers examples in which the highest of these values is higher."""
        self._aims[label] = max(value, self._aims.get(label, value))

    def finish(self) -> None:
        """Check what must hold at the end of an example that did not fail."""

    def teardown(self) -> None:
        if sys.exc_info()[0] is None:  # a failure is not to be hidden behind what follows from it
            self.finish()
        for label, value in sorted(self._aims.items()):
            target(value, label=label)


class NotFoundError(Exception):
    """The search ended without a failure."""


def search(
    machine: type[RuleBasedStateMachine], *, examples: int, steps: int, properties: Collection[str]
) -> tuple[Effort, str]:
    """Look for a failure that names one of these properties, without shrinking; failures that name others are passed
    over. Returns what it cost, and the name.

    What Hypothesis draws depends on which modules the process has loaded, and so does what is found first.

    Raises:
        NotFoundError: there is none within so many examples; the message says what there was instead.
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
    """Return settings for so many examples of at most so many steps, without shrinking."""
    return settings(
        max_examples=examples,
        stateful_step_count=steps,
        deadline=None,
        database=None,
        phases=[Phase.generate],  # aiming knows no bound on how often it tries
        report_multiple_bugs=False,
        print_blob=True,
        suppress_health_check=list(HealthCheck),
    )


def steps_of(machine: type[Any]) -> int:
    """Return how many steps the machine's examples have in its own tests."""
    return int(machine.TestCase.settings.stateful_step_count)
