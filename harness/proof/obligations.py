"""Generates proof obligations and discharges them with z3."""

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import attrs
import tla
import z3

from harness.modelcheck.manifest import Mutant
from harness.modelcheck.modules import read_used_modules, read_whole_text
from harness.modelcheck.plan import mutate
from harness.modelcheck.tlc import check_syntax
from harness.modelcheck.tools import TlaError
from harness.proof.evaluator import Module, Scope, Step
from harness.proof.shapes import Shape
from harness.proof.symbols import Formula, Value, assume, conjoin, negate, to_term

EFFORT = 50_000_000
"""z3's resource limit per attempt. Unlike a timeout, it does not depend on the machine or its load."""
SEEDS = 5
"""Attempts per formula. Whether z3 gives up on quantifiers depends on the random seed."""
PROVED, REFUTED, UNKNOWN = "proved", "refuted", "unknown"
START = "the start"
_ACTION = re.compile(r"^\\\* @actor: (?!everybody).*\n(\w+)", re.MULTILINE)


@attrs.frozen
class Theory:
    """The inputs of an inductive proof.

    Attributes:
        path: The TLA+ module.
        lemmas: The definitions that together form the inductive invariant.
        theorems: The state predicates that the lemmas must imply.
        of_steps: The action properties that must hold for every step from a state that satisfies the lemmas.
        constants: The value of each constant.
        variables: The shape of each variable.
        init: The initial predicate.
        step: The next-state action.
        extensions: The modules that add steps to the proved module, and have their own models and mutants.
    """

    path: Path
    lemmas: tuple[str, ...]
    theorems: tuple[str, ...]
    of_steps: tuple[str, ...]
    constants: Mapping[str, Value]
    variables: Mapping[str, Shape]
    init: str = "Init"
    step: str = "Next"
    extensions: tuple[str, ...] = ()


@attrs.frozen
class Proof:
    """A proof result: the number of obligations, the actions covered, and the obligations that failed."""

    needed: int
    steps: set[str]
    gaps: list[str]


@attrs.frozen(eq=False)
class Obligation:
    """A claim that the premises imply a goal.

    Attributes:
        step: An action name, START, or empty for a consequence of the lemmas alone.
        goal: The goal's name, for reports.
        premises: The assumptions.
        formula: The goal. If None, the premises must instead be satisfiable, which rules out a vacuous proof.
    """

    step: str
    goal: str
    premises: Formula
    formula: Formula | None = None

    def __str__(self) -> str:
        return f"{self.goal} after {self.step}" if self.step else f"{self.goal} from the lemmas"

    def solve(self) -> str:
        """Return PROVED if the premises imply the goal, REFUTED if z3 finds a counterexample, or else UNKNOWN."""
        for seed in range(SEEDS):
            solver = z3.Solver()
            solver.set(rlimit=EFFORT, random_seed=seed)
            solver.add(to_term(self.premises), to_term(negate(False if self.formula is None else self.formula)))
            found = solver.check()
            if found != z3.unknown or "incomplete" not in solver.reason_unknown():
                break
        return PROVED if found == z3.unsat else REFUTED if found == z3.sat else UNKNOWN


def generate_obligations(theory: Theory, text: str = "") -> Iterator[Obligation]:
    """Yield the obligations: the lemmas hold initially, every step preserves them, and they imply the theorems.

    A lemma is skipped for steps that change none of its variables.

    Args:
        theory: The proof to check.
        text: Module source to use instead of the theory's files.

    Raises:
        TlaError: An expression is unsupported, or an action leaves a variable unassigned.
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
    """Yield the branches of an action or initial predicate."""
    for step in module.steps(tla.parse_expr(name), scope, start):
        if missing := sorted(module.shapes.keys() - step.later.keys()):
            raise TlaError(f"{step.action or name} does not assign {', '.join(missing)}")
        yield attrs.evolve(step, action=step.action or name)


def _iter_postconditions(module: Module, theory: Theory, step: Step) -> Iterator[tuple[str, Formula]]:
    """Yield each lemma, evaluated in the state after a step."""
    for name in theory.lemmas:
        with module.without_demands():
            lemma = module.evaluate_named(name, Scope(step.later))
        yield name, lemma


def _iter_side_conditions(module: Module, premises: Formula) -> Iterator[Obligation]:
    """Yield and clear the side conditions recorded since the last call."""
    demands = dict(module.demands)
    module.demands.clear()
    for place, formulas in demands.items():
        yield Obligation(
            "", place, premises, conjoin(*{each.get_id(): each for each in map(to_term, formulas)}.values())
        )


def find_gaps(needed: Iterable[Obligation]) -> Iterator[str]:
    """Yield a description of each obligation that fails."""
    for each in needed:
        result = each.solve()
        if each.formula is None and result != REFUTED:
            yield f"{each.step}: {'impossible' if result == PROVED else 'satisfiability unknown'}"
        elif each.formula is not None and result != PROVED:
            yield f"{each}: {result}"


def prove(theory: Theory) -> Proof:
    """Check all obligations, and that every action can be enabled, so that the proof is not vacuous.

    Returns:
        The result, which has no gaps if the proof succeeded.

    Raises:
        TlaError: TLC's parser rejects the module, or `generate_obligations` fails.
    """
    check_syntax(theory.path)
    needed = list(generate_obligations(theory))
    steps = {each.step for each in needed if each.formula is None} - {START}
    actions = set(_ACTION.findall(_read_text(theory)))
    missing = [f"{name}: impossible" for name in sorted(actions - steps)]
    return Proof(len(needed), steps, [*find_gaps(needed), *missing])


def find_gap_after(theory: Theory, mutant: Mutant) -> str | None:
    """Return the first failed obligation or evaluation error in a mutated module, or None if the proof holds.

    Raises:
        TlaError: The mutant does not apply.
    """
    changed = mutate(_read_text(theory), mutant, f"{mutant.source}: mutant {mutant.name!r}")
    try:
        needed = (each for each in generate_obligations(theory, changed) if each.formula is not None)
        return next((str(each) for each in needed if each.solve() != PROVED), None)
    except TlaError as rejection:
        return str(rejection)


def _read_text(theory: Theory) -> str:
    """Return the module and those that it extends, each once even if several others extend it."""
    extended = read_whole_text(theory.path)  # omits the modules that are only instantiated
    return "".join(each for each in read_used_modules(theory.path, theory.path.parent).values() if each in extended)
