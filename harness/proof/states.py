"""Converts between TLC's values and the evaluator's, so that tests can compare the two on the same module."""

from collections.abc import Iterator

import tla

from harness.modelcheck.cfgfile import Cfg
from harness.modelcheck.values import Record, State, parse_value
from harness.modelcheck.values import Value as TlcValue
from harness.proof.evaluator import Module, Scope, Step
from harness.proof.symbols import EnumeratedSet, Function, Set, Value, list_elements, table


def from_tlc(value: TlcValue) -> Value:
    """Convert a TLC value to an evaluator value."""
    if isinstance(value, frozenset):
        return EnumeratedSet(tuple(map(from_tlc, value)))
    if isinstance(value, Record) and all(isinstance(key, str) for key in value):
        return {key: from_tlc(each) for key, each in value.items()}
    if isinstance(value, (Record, tuple)):
        pairs = value.items() if isinstance(value, Record) else enumerate(value, start=1)
        return table({key: from_tlc(each) for key, each in pairs})
    return value


def to_tlc(value: Value) -> TlcValue:
    """Convert a fully concrete evaluator value to a TLC value."""
    if isinstance(value, Set):
        return frozenset(map(to_tlc, list_elements(value)))
    if isinstance(value, dict):
        return Record({key: to_tlc(each) for key, each in value.items()})
    if isinstance(value, Function):
        pairs = {each: to_tlc(value.apply(each)) for each in list_elements(value.domain)}
        in_a_row = set(pairs) == set(range(1, len(pairs) + 1))
        return tuple(pairs[at] for at in sorted(pairs)) if in_a_row else Record(pairs)
    return value


def load_model(text: str, cfg: Cfg) -> Module:
    """Load a bounded model with the constants from its configuration."""
    constants: dict[str, Value] = {}
    module = Module(text, constants)
    # Evaluate substitutions last, because they may use the other constants.
    for name, (sign, value) in sorted(cfg.constants.items(), key=lambda item: item[1][0] == "<-"):
        defined = sign == "<-"
        constants[name] = module.evaluate(tla.parse_expr(value), Scope({})) if defined else from_tlc(parse_value(value))
    return module


def successors(module: Module, next_action: str, state: State) -> Iterator[tuple[str, State]]:
    """Yield (action name, next state) for every step from a state."""
    now = Scope({name: from_tlc(value) for name, value in state.items()})
    for step in module.steps(tla.parse_expr(next_action), now, Step()):
        if all(condition is True for condition in step.conditions):
            yield step.action, Record({name: to_tlc(value) for name, value in step.later.items()})
