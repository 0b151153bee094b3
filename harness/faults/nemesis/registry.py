"""How a nemesis declares itself. Validation, schedule generation and the runner read only these declarations."""

from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from textwrap import wrap
from typing import Literal

from attrs import Factory, evolve, frozen

from harness.faults.schedules import FaultSpec, Schedule, Value
from harness.faults.world import World

Course = AsyncGenerator[str]
"""One fault, as a generator with two yields.

It first yields the comma-separated names that it hits (empty for nobody). It then injects the fault and yields evidence
of its effect, or raises NoEffectError. When the fault's time is over, the runner closes the generator, which heals it.
"""
Injector = Callable[[FaultSpec, World], Course]


class NoEffectError(Exception):
    """There is no evidence that a fault took effect. The message says what was observed instead."""


@frozen
class Choice:
    """A parameter that is one of `values`. The first is the default."""

    values: Sequence[str]

    @property
    def default(self) -> str:
        """The value if a schedule gives none."""
        return self.values[0]

    def find_problem(self, value: Value) -> str:
        """Return why the value is invalid, or an empty string."""
        return "" if value in self.values else f"must be one of: {', '.join(self.values)}"


@frozen
class Number:
    """An integer parameter, required unless it has a default. Generated schedules pick one of `values`."""

    values: Sequence[int]
    minimum: int = 0
    maximum: int = 1_000_000
    default: int | None = None

    def find_problem(self, value: Value) -> str:
        """Return why the value is invalid, or an empty string."""
        is_valid = isinstance(value, int) and self.minimum <= value <= self.maximum
        return "" if is_valid else f"must be a number from {self.minimum} to {self.maximum}"


@frozen(kw_only=True)
class Nemesis:
    """Declares a kind of fault. As a decorator, it registers an injector under the function's name.

    Attributes:
        hits: What targets name. With "processes", the lane chooses among replicas, etcd members, hosts, and
            services. "polls" are the links of services to their agents.
        parameters: The parameters by name.
        generate: By lane, the targets that generated schedules pick from. Empty: never generated.
        durations_s: The durations that generated schedules pick from; by default around a lease and an election.
        single: The target must be one process.
        restarts: The fault ends the process or its membership. Its duration then counts from the injection and not
            from the evidence, and if it hits a host, some actor must move.
        find_problem: Returns why the fault does not fit a schedule, or an empty string.
    """

    hits: Literal["links", "processes", "replicas", "hosts", "workers", "agents", "polls"]
    parameters: Mapping[str, Choice | Number] = Factory(dict)
    generate: Mapping[str, Sequence[str]] = Factory(dict)
    durations_s: Sequence[float] = (1.2, 2.5, 4.5, 8.0, 12.0)
    single: bool = False
    restarts: bool = False
    find_problem: Callable[[FaultSpec, Schedule], str] = lambda _spec, _schedule: ""

    def __call__(self, inject: Injector) -> Injector:
        """Register `inject` under its function name."""
        if inject.__name__ in NEMESES:
            raise ValueError(f"two nemeses have the name {inject.__name__!r}")
        NEMESES[inject.__name__], INJECTORS[inject.__name__] = self, inject
        return inject

    def add_defaults(self, spec: FaultSpec) -> FaultSpec:
        """Return the fault with the defaults of the parameters that it omits."""
        defaults = {name: each.default for name, each in self.parameters.items() if each.default is not None}
        return evolve(spec, parameters={**defaults, **spec.parameters})


NEMESES: dict[str, Nemesis] = {}
INJECTORS: dict[str, Injector] = {}


def describe_nemeses() -> Iterator[str]:
    """Yield the name, parameters and description of each nemesis, in 80 columns."""
    for kind, nemesis in sorted(NEMESES.items()):
        yield f"  {kind}({', '.join(nemesis.parameters)})"
        summary = (INJECTORS[kind].__doc__ or "").partition("\n\n")[0]
        yield from (f"    {line}" for line in wrap(" ".join(summary.split()), 76))
