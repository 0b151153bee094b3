"""Shapes: the types of TLA+ variables, such as number, set, function or record.

A shape is a factory that creates an unconstrained symbolic value from a name and the arguments that it depends on.
"""

from collections.abc import Callable

import z3

from harness.proof.symbols import TEXT_SORT, Function, Kind, Set, SymbolicSet, UnionSet, Value, sequence, to_term

Arguments = tuple[z3.ExprRef, ...]
Shape = Callable[[str, Arguments], Value]


def one(sort: z3.SortRef) -> Shape:
    """Return the shape of a scalar of the given sort."""
    return lambda name, arguments: _function(name, arguments, sort)


def subset(kind: z3.SortRef | Kind) -> Shape:
    """Return the shape of a set of scalars or records."""

    def make(name: str, arguments: Arguments) -> Set:
        return SymbolicSet(lambda *elements: _function(name, (*arguments, *elements), z3.BoolSort()), kind)

    return make


def messages(**kinds: Kind) -> Shape:
    """Return the shape of a set that mixes several kinds of records."""
    return lambda name, arguments: UnionSet(
        tuple(subset(kind)(f"{name}.{label}", arguments) for label, kind in kinds.items())
    )


def function(domain: Set, values: Shape) -> Shape:
    """Return the shape of a function on `domain`."""
    return lambda name, arguments: Function(domain, lambda x: values(name, (*arguments, to_term(x))))


def growing(values: Shape) -> Shape:
    """Return the shape of a sequence."""

    def make(name: str, arguments: Arguments) -> Function:
        return sequence(NUMBER(f"{name}.Len", arguments), lambda x: values(name, (*arguments, to_term(x))))

    return make


def record(**fields: Shape) -> Shape:
    """Return the shape of a record."""
    return lambda name, arguments: {field: shape(f"{name}.{field}", arguments) for field, shape in fields.items()}


def _function(name: str, arguments: Arguments, sort: z3.SortRef) -> z3.ExprRef:
    return (
        z3.Function(name, *(each.sort() for each in arguments), sort)(*arguments) if arguments else z3.Const(name, sort)
    )


NUMBER = one(z3.IntSort())
TRUTH = one(z3.BoolSort())
TEXT = one(TEXT_SORT)
