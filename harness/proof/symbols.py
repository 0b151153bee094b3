"""Symbolic TLA+ values, encoded as z3 formulas.

Scalars (numbers, Booleans, strings and model values) are z3 terms, or plain Python values when concrete. Records are
dicts. Functions and sets use the classes below, and may be infinite.

Operations raise `UnsupportedExpression` where TLC would report a type error. z3 and Python would silently coerce
between Booleans and numbers.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count, product
from typing import Any, override

import attrs
import z3

Value = Any
"""bool, int, str, z3.ExprRef, dict, Function or Set."""
Formula = Any
"""bool or z3.BoolRef."""

_text = z3.Datatype("Text")
_text.declare("text", ("number", z3.IntSort()))
TEXT_SORT = _text.create()
"""Strings are interned as integers, wrapped in a separate sort so that they cannot be mistaken for numbers."""
_texts: dict[str, int] = {}
_fresh = count()
_depth = 0
_assumptions: list[tuple[Sequence[z3.ExprRef], Formula]] = []


class UnsupportedExpression(Exception):
    """An expression is ill-typed, or cannot be encoded for z3."""


def to_term(value: Value) -> z3.ExprRef:
    """Return a scalar as a z3 term.

    Raises:
        UnsupportedExpression: The value is a set, function or record.
    """
    if isinstance(value, z3.ExprRef):
        return value
    if isinstance(value, bool):
        return z3.BoolVal(value)
    if isinstance(value, int):
        return z3.IntVal(value)
    if isinstance(value, str):
        return TEXT_SORT.text(_texts.setdefault(value, len(_texts)))
    raise UnsupportedExpression(f"expected a number, string, Boolean or model value, got {describe(value)}")


def describe(value: Value) -> str:
    """Format a value for an error message."""
    if isinstance(value, dict):
        return f"[{', '.join(f'{name} |-> {describe(part)}' for name, part in value.items())}]"
    if isinstance(value, (Set, Function)):
        return "a set" if isinstance(value, Set) else "a function"
    return f'"{value}"' if isinstance(value, str) else str(value).upper() if isinstance(value, bool) else str(value)


def to_sort(value: Value, sort: z3.SortRef) -> z3.ExprRef:
    """Return a value as a term of the given sort.

    Raises:
        UnsupportedExpression: The value has a different sort.
    """
    found = to_term(value)
    if found.sort() != sort:
        raise UnsupportedExpression(f"{describe(value)} is of sort {found.sort()}, not {sort}")
    return found


def as_number(value: Value) -> Value:
    """Return the value, checking that it is a number."""
    return value if type(value) is int or isinstance(value, z3.ArithRef) else to_sort(value, z3.IntSort())


def as_formula(value: Value) -> Formula:
    """Return the value, checking that it is Boolean."""
    return value if isinstance(value, (bool, z3.BoolRef)) else to_sort(value, z3.BoolSort())


def as_set(value: Value) -> Set:
    """Return the value, checking that it is a set."""
    if not isinstance(value, Set):
        raise UnsupportedExpression(f"expected a set, got {describe(value)}")
    return value


@contextmanager
def assume(premise: Formula, names: Sequence[z3.ExprRef] = ()) -> Iterator[None]:
    """Assume `premise`, universally quantified over `names`, for side conditions recorded in this context."""
    _assumptions.append((names, premise))
    try:
        yield
    finally:
        _assumptions.pop()


def under_assumptions(formula: Formula) -> Formula:
    """Return a formula stating that the active assumptions imply `formula`."""
    if isinstance(formula, z3.ExprRef) and any(formula.eq(to_term(premise)) for _, premise in _assumptions):
        return True
    for names, premise in reversed(_assumptions):
        formula = implies(premise, formula)
        if names and not isinstance(formula, bool):
            formula = z3.ForAll(list(names), formula)
    return formula


def conjoin(*formulas: Formula) -> Formula:
    """Return the conjunction, folding constants."""
    if any(each is False for each in formulas):
        return False
    symbolic = [each for each in formulas if each is not True]
    return z3.And(symbolic) if len(symbolic) > 1 else (symbolic[0] if symbolic else True)


def negate(formula: Formula) -> Formula:
    """Return the negation, folding constants."""
    return not formula if isinstance(formula, bool) else z3.Not(formula)


def disjoin(*formulas: Formula) -> Formula:
    """Return the disjunction, folding constants."""
    if any(each is True for each in formulas):
        return True
    symbolic = [each for each in formulas if each is not False]
    return z3.Or(symbolic) if len(symbolic) > 1 else (symbolic[0] if symbolic else False)


def implies(premise: Formula, conclusion: Formula) -> Formula:
    """Return the implication, folding constants."""
    if premise is False or conclusion is True:
        return True
    if premise is True:
        return conclusion
    if conclusion is False:
        return negate(premise)
    return True if premise.eq(conclusion) else z3.Implies(premise, conclusion)


def conjoin_lazily(first: Formula, second: Callable[[], Formula]) -> Formula:
    """Return the conjunction, evaluating `second` under the assumption `first`."""
    if first is False:
        return False
    with assume(first):
        return conjoin(first, second())


def imply_lazily(premise: Formula, conclusion: Callable[[], Formula]) -> Formula:
    """Return the implication, evaluating `conclusion` under the assumption `premise`."""
    if premise is False:
        return True
    with assume(premise):
        return implies(premise, conclusion())


def equal(left: Value, right: Value) -> Formula:
    """Return the formula `left = right`. Records with different fields are never equal.

    Raises:
        UnsupportedExpression: TLC cannot compare these values.
    """
    if left is right:
        return True
    if isinstance(left, dict) and isinstance(right, dict):
        if {type(name) for name in left} != {type(name) for name in right}:
            raise UnsupportedExpression(f"{describe(left)} is compared with {describe(right)}")
        return left.keys() == right.keys() and conjoin(*(equal(value, right[name]) for name, value in left.items()))
    if isinstance(left, Set) and isinstance(right, Set):
        return conjoin(left.every(right.has), right.every(left.has))
    if isinstance(left, Function) and isinstance(right, Function):
        if isinstance(left, TlaSequence) and isinstance(right, TlaSequence):
            same_domain = equal(left.length, right.length)
        else:
            same_domain = equal(left.domain, right.domain)
        return conjoin_lazily(same_domain, lambda: left.domain.every(lambda x: equal(left.apply(x), right.apply(x))))
    if type(left) is type(right) and isinstance(left, (bool, int, str)):
        return bool(left == right)
    if any(isinstance(each, (dict, Set, Function)) for each in (left, right)):
        raise UnsupportedExpression(f"{describe(left)} is compared with {describe(right)}")
    return to_sort(left, to_term(right).sort()) == to_term(right)


def if_then_else(condition: Formula, then: Value, otherwise: Value) -> Value:
    """Return the value of `IF condition THEN then ELSE otherwise`.

    Raises:
        UnsupportedExpression: The branches differ in type or in their record fields.
    """
    if isinstance(condition, bool):
        return then if condition else otherwise
    if isinstance(then, dict) and isinstance(otherwise, dict) and then.keys() == otherwise.keys():
        return {name: if_then_else(condition, value, otherwise[name]) for name, value in then.items()}
    if isinstance(then, TlaSequence) and isinstance(otherwise, TlaSequence):
        return sequence(
            if_then_else(condition, then.length, otherwise.length),
            lambda x: if_then_else(condition, then.apply(x), otherwise.apply(x)),
        )
    if isinstance(then, Function) and isinstance(otherwise, Function):
        same_domain = equal(then.domain, otherwise.domain) is True
        return Function(
            then.domain if same_domain else if_then_else(condition, then.domain, otherwise.domain),
            lambda x: if_then_else(condition, then.apply(x), otherwise.apply(x)),
        )
    if isinstance(then, Set) and isinstance(otherwise, Set):
        return UnionSet((FilteredSet(then, lambda _: condition), FilteredSet(otherwise, lambda _: negate(condition))))
    if any(isinstance(each, (dict, Set, Function)) for each in (then, otherwise)):
        raise UnsupportedExpression(f"IF branches differ in type: {describe(then)} and {describe(otherwise)}")
    return z3.If(condition, to_sort(then, to_term(otherwise).sort()), to_term(otherwise))


def fits(value: Value, example: Value) -> Formula:
    """Return the condition under which `value` has the same fields, domains and element kinds as `example`.

    Raises:
        UnsupportedExpression: The shapes can never match.
    """
    if isinstance(example, dict) and isinstance(value, dict) and value.keys() == example.keys():
        return conjoin(*(fits(value[name], part) for name, part in example.items()))
    if isinstance(example, Set) and isinstance(value, Set):
        return True if value is example else value.every(lambda each: _fits_one(each, example))
    if isinstance(example, TlaSequence) and isinstance(value, TlaSequence):
        return value.domain.every(lambda x: fits(value.apply(x), example.apply(x)))
    if isinstance(example, Function) and isinstance(value, Function):
        same_domain = equal(value.domain, example.domain)
        return conjoin_lazily(same_domain, lambda: value.domain.every(lambda x: fits(value.apply(x), example.apply(x))))
    if any(isinstance(each, (dict, Set, Function)) for each in (value, example)):
        raise UnsupportedExpression(f"{describe(value)} has a different shape from {describe(example)}")
    if isinstance(example, str) and not (isinstance(value, str) and value == example):
        raise UnsupportedExpression(f"expected {describe(example)}, got {describe(value)}")
    to_sort(value, to_term(example).sort())
    return True


def _fits_one(value: Value, whole: Set) -> Formula:
    """Return the condition under which a value has the shape of one of a set's element kinds."""
    for _, example in whole.any():
        try:
            return fits(value, example)
        except UnsupportedExpression:
            continue
    raise UnsupportedExpression(f"no declared element kind of this set has the shape of {describe(value)}")


def is_member(value: Value, whole: Set) -> Formula:
    """Return the condition under which a value is in a set.

    Raises:
        UnsupportedExpression: The value's shape matches none of the set's element kinds.
    """
    found = as_set(whole).has(value)
    if found is False and isinstance(value, dict) and not whole.is_listed:
        _fits_one(value, whole)
    return found


@attrs.frozen(eq=False)
class Function:
    """A TLA+ function. The result of `apply` is unspecified outside the domain."""

    domain: Set
    apply: Callable[[Value], Value]


def table(values: Mapping[Value, Value]) -> Function:
    """Return a function defined by an explicit mapping."""

    def at(place: Value) -> Value:
        if isinstance(place, z3.ExprRef) or place not in values:
            raise UnsupportedExpression(f"the function's value at {describe(place)} is not known")
        return values[place]

    return Function(EnumeratedSet(tuple(values)), at)


@attrs.frozen(eq=False)
class TlaSequence(Function):
    """A function from 1..length."""

    length: Value


class Set(ABC):
    """A TLA+ set, defined by membership and quantification."""

    @abstractmethod
    def has(self, value: Value) -> Formula:
        """Return the condition under which `value` is a member."""

    @abstractmethod
    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        """Return the condition under which all elements satisfy `holds`."""

    def some(self, holds: Callable[[Value], Formula]) -> Formula:
        """Return the condition under which at least one element satisfies `holds`."""
        return negate(self.every(lambda value: negate(holds(value))))

    @abstractmethod
    def any(self) -> Iterator[tuple[Formula, Value]]:
        """Yield (membership condition, arbitrary element) for each kind of element."""

    @property
    @abstractmethod
    def is_listed(self) -> bool:
        """Whether `any` enumerates every element instead of yielding symbolic representatives."""


def for_all(sorts: Sequence[z3.SortRef], premise: Callable[..., Formula], body: Callable[..., Formula]) -> Formula:
    """Return a formula stating that `premise` implies `body` for all values of the given sorts.

    Bound variables are named by nesting depth, so that equal formulas produce identical terms.
    """
    global _depth  # noqa: PLW0603 - formulas are built on one thread
    _depth += 1
    try:
        names = [z3.Const(f"x{_depth}.{at}", sort) for at, sort in enumerate(sorts)]
        with assume(True, names):
            formula = imply_lazily(premise(*names), lambda: body(*names))
    finally:
        _depth -= 1
    return formula if isinstance(formula, bool) else z3.ForAll(names, formula)


def make_constant(sort: z3.SortRef) -> z3.ExprRef:
    """Return a fresh, unconstrained constant."""
    return z3.Const(f"any{next(_fresh)}!", sort)


@attrs.frozen(eq=False)
class Kind:
    """A record type.

    Attributes:
        fields: The sort of each scalar field, or its value if it is a constant string.
        token: An opaque sort that identifies each record. Required if there are `contents`.
        contents: The shapes of fields that are sets or functions.
    """

    fields: Mapping[Any, z3.SortRef | str]
    token: z3.SortRef | None = None
    contents: Mapping[str, Callable[[str, tuple[z3.ExprRef, ...]], Value]] = attrs.field(factory=dict)

    @property
    def sorts(self) -> list[z3.SortRef]:
        """The sorts of the terms that identify a record."""
        plain = [sort for sort in self.fields.values() if not isinstance(sort, str)]
        return plain if self.token is None else [self.token]

    def record(self, *names: z3.ExprRef) -> dict[str, Value]:
        """Return the record that these terms identify."""
        if self.token is None:
            rest = iter(names)
            return {name: sort if isinstance(sort, str) else next(rest) for name, sort in self.fields.items()}
        plain = {
            name: sort if isinstance(sort, str) else z3.Function(f"{self.token}.{name}", self.token, sort)(*names)
            for name, sort in self.fields.items()
        }
        return plain | {name: make(f"{self.token}.{name}", names) for name, make in self.contents.items()}


@attrs.frozen(eq=False)
class SymbolicSet(Set):
    """The scalars or records that satisfy a relation."""

    relation: Callable[..., Formula]
    kind: Kind | z3.SortRef
    is_listed = False

    def _sorts(self) -> list[z3.SortRef]:
        return self.kind.sorts if isinstance(self.kind, Kind) else [self.kind]

    def _value(self, *names: z3.ExprRef) -> Value:
        return self.kind.record(*names) if isinstance(self.kind, Kind) else names[0]

    @override
    def has(self, value: Value) -> Formula:
        if not isinstance(self.kind, Kind):
            return self.relation(to_sort(value, self.kind))
        if not isinstance(value, dict):
            raise UnsupportedExpression(f"expected a record, got {describe(value)}")
        if value.keys() != self.kind.fields.keys() | self.kind.contents.keys():
            return False
        texts = {name: text for name, text in self.kind.fields.items() if isinstance(text, str)}
        same_texts = conjoin(*(equal(value[name], text) for name, text in texts.items()))
        if same_texts is False:
            return False
        if self.kind.token is not None:
            return conjoin(same_texts, self.some(lambda each: equal(each, value)))
        sorts = {name: sort for name, sort in self.kind.fields.items() if not isinstance(sort, str)}
        return conjoin(same_texts, self.relation(*(to_sort(value[name], sort) for name, sort in sorts.items())))

    @override
    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return for_all(self._sorts(), self.relation, lambda *names: holds(self._value(*names)))

    @override
    def any(self) -> Iterator[tuple[Formula, Value]]:
        names = [make_constant(sort) for sort in self._sorts()]
        yield self.relation(*names), self._value(*names)


@attrs.frozen(eq=False)
class UnionSet(Set):
    """A union of sets."""

    parts: tuple[Set, ...]

    @override
    def has(self, value: Value) -> Formula:
        return disjoin(*(part.has(value) for part in self.parts))

    @override
    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return conjoin(*(part.every(holds) for part in self.parts))

    @override
    def any(self) -> Iterator[tuple[Formula, Value]]:
        for part in self.parts:
            yield from part.any()

    @property
    @override
    def is_listed(self) -> bool:
        return all(part.is_listed for part in self.parts)


@attrs.frozen(eq=False)
class FilteredSet(Set):
    """The elements of a set for which a condition holds."""

    whole: Set
    condition: Callable[[Value], Formula]

    @override
    def has(self, value: Value) -> Formula:
        return conjoin_lazily(self.whole.has(value), lambda: self.condition(value))

    @override
    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return self.whole.every(lambda value: imply_lazily(self.condition(value), lambda: holds(value)))

    @override
    def any(self) -> Iterator[tuple[Formula, Value]]:
        for inside, value in self.whole.any():
            yield conjoin_lazily(inside, partial(self.condition, value)), value

    @property
    @override
    def is_listed(self) -> bool:
        return self.whole.is_listed


@attrs.frozen(eq=False)
class Image(Set):
    """The image of a set under an operator."""

    source: Set
    make: Callable[[Value], Value]

    @override
    def has(self, value: Value) -> Formula:
        return self.source.some(lambda each: equal(self.make(each), value))

    @override
    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return self.source.every(lambda value: holds(self.make(value)))

    @override
    def any(self) -> Iterator[tuple[Formula, Value]]:
        for inside, value in self.source.any():
            if inside is not False:
                with assume(inside):
                    made = self.make(value)
                yield inside, made

    @property
    @override
    def is_listed(self) -> bool:
        return self.source.is_listed


@attrs.frozen(eq=False)
class EnumeratedSet(Set):
    """A set with explicitly listed elements."""

    elements: tuple[Value, ...]
    is_listed = True

    @override
    def has(self, value: Value) -> Formula:
        return disjoin(*(equal(value, each) for each in self.elements))

    @override
    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return conjoin(*(holds(each) for each in self.elements))

    @override
    def any(self) -> Iterator[tuple[Formula, Value]]:
        for each in self.elements:
            yield True, each


def numbers(first: Value, last: Value) -> Set:
    """Return the integer interval `first..last`."""
    first, last = as_number(first), as_number(last)
    if isinstance(first, int) and isinstance(last, int):
        return EnumeratedSet(tuple(range(first, last + 1)))
    return SymbolicSet(lambda x: conjoin(first <= x, x <= last), z3.IntSort())


def sequence(length: Value, at: Callable[[Value], Value]) -> TlaSequence:
    """Return a sequence with the given length and element function."""
    return TlaSequence(numbers(1, length), at, length)


def list_elements(whole: Set) -> list[Value]:
    """Return the distinct elements of a concrete set.

    Raises:
        UnsupportedExpression: The set is symbolic, so it cannot be enumerated.
    """
    found: list[Value] = []
    if not whole.is_listed:
        raise UnsupportedExpression("cannot enumerate a symbolic set")
    for inside, value in whole.any():
        same = [equal(value, each) for each in found]
        if not all(isinstance(each, bool) for each in (inside, *same)):
            raise UnsupportedExpression("cannot enumerate a set whose membership or element equality is symbolic")
        if inside and not any(same):
            found.append(value)
    return found


@attrs.frozen(eq=False)
class Functions(Set):
    """All functions from a set to a set."""

    domain: Set
    values: Set

    @override
    def has(self, value: Value) -> Formula:
        if not isinstance(value, Function):
            raise UnsupportedExpression(f"expected a function, got {describe(value)}")
        same_domain = equal(value.domain, self.domain)
        return conjoin_lazily(same_domain, lambda: self.domain.every(lambda x: self.values.has(value.apply(x))))

    @override
    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        if not self.is_listed:
            raise UnsupportedExpression("the proof cannot quantify over all functions from a set to a set")
        return conjoin(*(holds(each) for _, each in self.any()))

    @override
    def any(self) -> Iterator[tuple[Formula, Value]]:
        if self.is_listed:
            arguments, values = list_elements(self.domain), list_elements(self.values)
            for results in product(values, repeat=len(arguments)):
                yield True, table(dict(zip(arguments, results, strict=True)))
            return
        sorts = [{to_term(each).sort() for _, each in whole.any()} for whole in (self.domain, self.values)]
        if any(len(each) != 1 for each in sorts):
            raise UnsupportedExpression("these functions have arguments or values of several sorts, or none")
        symbol = z3.Function(f"any{next(_fresh)}!", *(each.pop() for each in sorts))
        function = Function(self.domain, lambda argument: symbol(to_term(argument)))
        yield self.has(function), function

    @property
    @override
    def is_listed(self) -> bool:
        return self.domain.is_listed and self.values.is_listed


@attrs.frozen(eq=False)
class Subsets(Set):
    """All subsets of a set of records, tuples or elements of a sort."""

    whole: Set
    is_listed = False

    @override
    def has(self, value: Value) -> Formula:
        return as_set(value).every(self.whole.has)

    @override
    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        raise UnsupportedExpression("the proof cannot quantify over all subsets of a set")

    @override
    def any(self) -> Iterator[tuple[Formula, Value]]:
        name = f"any{next(_fresh)}!"

        def is_taken(value: Value) -> Formula:
            parts = list(_iter_parts(value))
            relation = z3.Function(
                ".".join((name, *(at for at, _ in parts))), *(each.sort() for _, each in parts), z3.BoolSort()
            )
            return relation(*(each for _, each in parts))

        yield True, FilteredSet(self.whole, is_taken)


def _iter_parts(value: Value, place: str = "") -> Iterator[tuple[str, z3.ExprRef]]:
    """Yield (field path, term) for each scalar in a value."""
    if isinstance(value, dict):
        for name in sorted(value, key=str):
            yield from _iter_parts(value[name], f"{place}.{name}")
    else:
        yield place, to_term(value)
