"""What has to be shown for a proof, and whether z3 can show it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import attrs
import tla
import z3

from harness.modelcheck.manifest import Mutant
from harness.modelcheck.modules import read_whole_text
from harness.modelcheck.plan import mutate
from harness.modelcheck.tlc import check_syntax
from harness.modelcheck.tools import TlaError
from harness.proof.evaluator import Module, Scope, Step
from harness.proof.shapes import Shape
from harness.proof.symbols import Formula, Value, assume, conjoin, negate, to_term

EFFORT = 50_000_000
"""The most work that z3 spends on one attempt, in z3's units: the same on each computer, however busy."""
SEEDS = 5
"""The most seeds that the prover tries for one formula: z3 gives up on quantifiers only with some seeds."""
PROVED, REFUTED, UNKNOWN = "proved", "refuted", "unknown"
START = "the start"
_ACTION = re.compile(r"^\\\* @actor: (?!everybody).*\n(\w+)", re.MULTILINE)


@attrs.frozen
class Theory:
    """A proof. Each `step` keeps the `lemmas`, which are definitions of the module; they imply the `theorems`; and the
    properties in `of_steps` hold for every step from a state in which the lemmas hold."""

    path: Path
    lemmas: tuple[str, ...]
    theorems: tuple[str, ...]
    of_steps: tuple[str, ...]
    constants: Mapping[str, Value]
    variables: Mapping[str, Shape]
    init: str = "Init"
    step: str = "Next"


@attrs.frozen
class Proof:
    """How many formulas it needed, for which actions, and what could not be shown."""

    needed: int
    steps: set[str]
    gaps: list[str]


@attrs.frozen(eq=False)
class Obligation:
    """Where the premises hold, the goal does. `step` is an action of the module, or the start of all behaviours, or
    nothing for what follows from the lemmas in every state.

    Without a `formula` the premises themselves have to be possible: from what never happens all would follow.
    """

    step: str
    goal: str
    premises: Formula
    formula: Formula | None = None

    def __str__(self) -> str:
        return f"{self.goal} after {self.step}" if self.step else f"{self.goal} from the lemmas"

    def solve(self, effort: int = EFFORT) -> str:
        """PROVED if no state has the premises without the goal, REFUTED if some state does."""
        for seed in range(SEEDS):
            solver = z3.Solver()
            solver.set(rlimit=effort, random_seed=seed)
            solver.add(to_term(self.premises), to_term(negate(False if self.formula is None else self.formula)))
            found = solver.check()
            if found != z3.unknown or "incomplete" not in solver.reason_unknown():
                break
        return PROVED if found == z3.unsat else REFUTED if found == z3.sat else UNKNOWN


def generate_obligations(theory: Theory, text: str = "") -> Iterator[Obligation]:
    """Everything that a proof needs: the lemmas hold at the start, each step keeps them, and they imply the theorems.

    A lemma that speaks of nothing that a step changes is kept by it, and is left out. `text`: of the modules, if it is
    not that of their files.

    Raises:
        TlaError: the modules use something that cannot be read here, or an action leaves a variable open.
    """
    now = Scope({name: shape(name, ()) for name, shape in theory.variables.items()})
    module = Module(text or _read_text(theory), theory.constants, now.now)
    if set(module.variables) != set(theory.variables):
        raise TlaError(f"{theory.path.name}: the proof does not know the shapes of all variables")
    together = assumed = conjoin(*(module.evaluate_formula(each, now) for each in module.assumptions))
    lemmas: dict[str, Formula] = {}
    yield from _iter_side_conditions(module, True)
    for name in theory.lemmas:
        lemmas[name] = module.evaluate_named(name, now)
        yield from _iter_side_conditions(module, together)
        together = conjoin(together, lemmas[name])
    for name in theory.theorems:
        yield Obligation("", name, together, module.evaluate_named(name, now))
    yield from _iter_side_conditions(module, together)
    for step in _iter_branches(module, theory.init, Scope({}), Step(START)):
        premises = conjoin(assumed, *step.conditions)
        yield Obligation(START, "", premises)
        for name, kept in _iter_postconditions(module, theory, step):
            yield Obligation(START, name, premises, kept)
    yield from _iter_side_conditions(module, assumed)
    for step in _iter_branches(module, theory.step, now, Step()):
        premises = conjoin(together, *step.conditions)
        yield Obligation(step.action, "", premises)
        for name, kept in _iter_postconditions(module, theory, step):
            if not to_term(kept).eq(to_term(lemmas[name])):
                yield Obligation(step.action, name, premises, kept)
        with assume(conjoin(*step.conditions)):
            for name in theory.of_steps:
                yield Obligation(
                    step.action,
                    name,
                    premises,
                    module.evaluate_action_property(name, attrs.evolve(now, later=step.later)),
                )
    yield from _iter_side_conditions(module, together)
    for place, possible in module.possible.items():
        if not possible:
            yield Obligation(place, "", False)


def _iter_branches(module: Module, name: str, scope: Scope, start: Step) -> Iterator[Step]:
    """The ways in which a step can take place, or behaviours can begin."""
    for step in module.steps(tla.parse_expr(name), scope, start):
        if missing := sorted(module.shapes.keys() - step.later.keys()):
            raise TlaError(f"{step.action or name} does not say what becomes of {', '.join(missing)}")
        yield attrs.evolve(step, action=step.action or name)


def _iter_postconditions(module: Module, theory: Theory, step: Step) -> Iterator[tuple[str, Formula]]:
    """What the lemmas say of the state after a step."""
    for name in theory.lemmas:
        with module.without_demands():
            lemma = module.evaluate_named(name, Scope(step.later))
        yield name, lemma


def _iter_side_conditions(module: Module, premises: Formula) -> Iterator[Obligation]:
    """What has to hold for the expressions that were read since the last call to have values."""
    demands = dict(module.demands)
    module.demands.clear()
    for place, formulas in demands.items():
        yield Obligation(
            "", place, premises, conjoin(*{each.get_id(): each for each in map(to_term, formulas)}.values())
        )


def find_gaps(needed: Iterable[Obligation]) -> Iterator[str]:
    """What cannot be shown."""
    for each in needed:
        result = each.solve()
        if each.formula is None and result != REFUTED:
            yield f"{each.step}: {'impossible' if result == PROVED else 'nobody knows whether it is possible'}"
        elif each.formula is not None and result != PROVED:
            yield f"{each}: {result}"


def prove(theory: Theory) -> Proof:
    """Check everything that a proof needs, and that each step can take place: of an impossible one all would follow.

    Raises:
        TlaError: as `generate_obligations` does.
        TlaError: TLC's parser refuses the module.
    """
    check_syntax(theory.path)
    needed = list(generate_obligations(theory))
    steps = {each.step for each in needed if each.formula is None} - {START}
    actions = set(_ACTION.findall(_read_text(theory)))
    missing = [f"{name}: impossible" for name in sorted(actions - steps)]
    return Proof(len(needed), steps, [*find_gaps(needed), *missing])


def find_gap_after(theory: Theory, mutant: Mutant) -> str | None:
    """What can no longer be shown when the mutant has changed the module, or why it cannot be read then, or None.

    Raises:
        TlaError: the mutant does not apply.
    """
    changed = mutate(_read_text(theory), mutant, f"{mutant.source}: mutant {mutant.name!r}")
    try:
        needed = (each for each in generate_obligations(theory, changed) if each.formula is not None)
        return next((str(each) for each in needed if each.solve() != PROVED), None)
    except TlaError as rejection:
        return str(rejection)


def _read_text(theory: Theory) -> str:
    return read_whole_text(theory.path)
