"""Values of TLA+ as formulas of z3: sets, functions and records about which only some facts are known.

A number, a truth value, a text and an element of a constant set is a term of z3, or a plain value of Python if it is
known. A record is a dict. Functions and sets are the classes below; both may be infinite.

Where TLC would refuse to compare or to use two values, because they are of different types, functions here raise
`UnsupportedExpression`: z3 and Python would go on with numbers in place of truth values.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count, product
from typing import Any

import attrs
import z3

Value = Any
"""bool, int, str, z3.ExprRef, dict, Function or Set."""
Formula = Any
"""bool or z3.BoolRef."""

_text = z3.Datatype("Text")
_text.declare("text", ("number", z3.IntSort()))
TEXT_SORT = _text.create()
"""Texts are no numbers: a sort of their own, whose elements are numbered."""
_texts: dict[str, int] = {}
_fresh = count()
_depth = 0
_suppositions: list[tuple[Sequence[z3.ExprRef], Formula]] = []


class UnsupportedExpression(Exception):
    """An expression means nothing in TLA+, or something that has no formula here. The text says why."""


def to_term(value: Value) -> z3.ExprRef:
    """A value that is no set, function or record as a term.

    Raises:
        Misread: it is a set, function or record.
    """
    if isinstance(value, z3.ExprRef):
        return value
    if isinstance(value, bool):
        return z3.BoolVal(value)
    if isinstance(value, int):
        return z3.IntVal(value)
    if isinstance(value, str):
        return TEXT_SORT.text(_texts.setdefault(value, len(_texts)))
    raise UnsupportedExpression(
        f"{describe(value)} stands where a number, a text, a truth value or an element of a constant set has to"
    )


def describe(value: Value) -> str:
    """A value as a message names it."""
    if isinstance(value, dict):
        return f"[{', '.join(f'{name} |-> {describe(part)}' for name, part in value.items())}]"
    if isinstance(value, (Set, Function)):
        return "a set" if isinstance(value, Set) else "a function"
    return f'"{value}"' if isinstance(value, str) else str(value).upper() if isinstance(value, bool) else str(value)


def to_sort(value: Value, sort: z3.SortRef) -> z3.ExprRef:
    """A value as a term of this sort.

    Raises:
        Misread: it is of another one.
    """
    found = to_term(value)
    if found.sort() != sort:
        raise UnsupportedExpression(f"{describe(value)} is of sort {found.sort()}, not {sort}")
    return found


def as_number(value: Value) -> Value:
    """The value, which has to be a number."""
    return value if type(value) is int or isinstance(value, z3.ArithRef) else to_sort(value, z3.IntSort())


def as_formula(value: Value) -> Formula:
    """The value, which has to be a truth value."""
    return value if isinstance(value, (bool, z3.BoolRef)) else to_sort(value, z3.BoolSort())


def as_set(value: Value) -> Set:
    """The value, which has to be a set."""
    if not isinstance(value, Set):
        raise UnsupportedExpression(f"{describe(value)} stands where a set has to")
    return value


@contextmanager
def assume(premise: Formula, names: Sequence[z3.ExprRef] = ()) -> Iterator[None]:
    """What is made within is only of interest where the premise holds, for any values of the names."""
    _suppositions.append((names, premise))
    try:
        yield
    finally:
        _suppositions.pop()


def under_assumptions(formula: Formula) -> Formula:
    """The formula holds wherever all that is supposed at this moment does."""
    if isinstance(formula, z3.ExprRef) and any(formula.eq(to_term(premise)) for _, premise in _suppositions):
        return True
    for names, premise in reversed(_suppositions):
        formula = implies(premise, formula)
        if names and not isinstance(formula, bool):
            formula = z3.ForAll(list(names), formula)
    return formula


def conjoin(*formulas: Formula) -> Formula:
    """All of them hold."""
    if any(each is False for each in formulas):
        return False
    open_ones = [each for each in formulas if each is not True]
    return z3.And(open_ones) if len(open_ones) > 1 else (open_ones[0] if open_ones else True)


def negate(formula: Formula) -> Formula:
    """It does not hold."""
    return not formula if isinstance(formula, bool) else z3.Not(formula)


def disjoin(*formulas: Formula) -> Formula:
    """One of them holds."""
    if any(each is True for each in formulas):
        return True
    open_ones = [each for each in formulas if each is not False]
    return z3.Or(open_ones) if len(open_ones) > 1 else (open_ones[0] if open_ones else False)


def implies(premise: Formula, conclusion: Formula) -> Formula:
    """Where the premise holds, the conclusion does."""
    if premise is False or conclusion is True:
        return True
    if premise is True:
        return conclusion
    if conclusion is False:
        return negate(premise)
    return True if premise.eq(conclusion) else z3.Implies(premise, conclusion)


def conjoin_lazily(first: Formula, second: Callable[[], Formula]) -> Formula:
    """Both hold; the second one need not have a value where the first one is false."""
    if first is False:
        return False
    with assume(first):
        return conjoin(first, second())


def imply_lazily(premise: Formula, conclusion: Callable[[], Formula]) -> Formula:
    """Where the premise holds, the conclusion does; it need not have a value elsewhere."""
    if premise is False:
        return True
    with assume(premise):
        return implies(premise, conclusion())


def equal(left: Value, right: Value) -> Formula:
    """Both are the same value. Records of other fields never are.

    Raises:
        Misread: TLC does not compare such values.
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
    """IF condition THEN then ELSE otherwise.

    Raises:
        Misread: they are of different types, or records of different fields.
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
        raise UnsupportedExpression(f"this is either {describe(then)} or {describe(otherwise)}")
    return z3.If(condition, to_sort(then, to_term(otherwise).sort()), to_term(otherwise))


def fits(value: Value, example: Value) -> Formula:
    """The value has the shape of the example: fields, domains, and what kinds of elements sets have.

    Raises:
        Misread: it has not, whatever is unknown in it.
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
        raise UnsupportedExpression(f"{describe(value)} has another shape than {describe(example)}")
    if isinstance(example, str) and not (isinstance(value, str) and value == example):
        raise UnsupportedExpression(f"{describe(value)} stands where {describe(example)} has to")
    to_sort(value, to_term(example).sort())
    return True


def _fits_one(value: Value, whole: Set) -> Formula:
    """The value has the shape of one kind of elements of a set."""
    for _, example in whole.any():
        try:
            return fits(value, example)
        except UnsupportedExpression:
            continue
    raise UnsupportedExpression(
        f"no kind of elements that the proof knows of this set has the shape of {describe(value)}"
    )


def is_member(value: Value, whole: Set) -> Formula:
    """The value is in the set.

    Raises:
        Misread: it has a shape that the proof knows of no element of the set.
    """
    found = as_set(whole).has(value)
    if found is False and isinstance(value, dict) and not whole.is_listed:
        _fits_one(value, whole)
    return found


@attrs.frozen(eq=False)
class Function:
    """A function of TLA+. What `apply` gives outside of the domain means nothing."""

    domain: Set
    apply: Callable[[Value], Value]


def table(values: Mapping[Value, Value]) -> Function:
    """A function whose arguments and values are listed."""

    def at(place: Value) -> Value:
        if isinstance(place, z3.ExprRef) or place not in values:
            raise UnsupportedExpression(f"the value at {describe(place)} is not known of this function")
        return values[place]

    return Function(EnumeratedSet(tuple(values)), at)


@attrs.frozen(eq=False)
class TlaSequence(Function):
    """A function from 1..length."""

    length: Value


class Set(ABC):
    """A set of TLA+, known by what is in it."""

    @abstractmethod
    def has(self, value: Value) -> Formula:
        """The value is in the set."""

    @abstractmethod
    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        """It holds for each element."""

    def some(self, holds: Callable[[Value], Formula]) -> Formula:
        """It holds for one element at least."""
        return negate(self.every(lambda value: negate(holds(value))))

    @abstractmethod
    def any(self) -> Iterator[tuple[Formula, Value]]:
        """An element about which nothing else is known, and the condition that it is one: one for each kind."""

    @property
    @abstractmethod
    def is_listed(self) -> bool:
        """Whether `any` gives every single element, and not one that stands for many."""


def for_all(sorts: Sequence[z3.SortRef], premise: Callable[..., Formula], body: Callable[..., Formula]) -> Formula:
    """For all values of these sorts, where the premise holds, the body does. Names follow from the nesting, so that
    equal formulas are equal terms."""
    global _depth  # noqa: PLW0603 - z3 wants names, and a formula is built by one thread
    _depth += 1
    try:
        names = [z3.Const(f"x{_depth}.{at}", sort) for at, sort in enumerate(sorts)]
        with assume(True, names):
            formula = imply_lazily(premise(*names), lambda: body(*names))
    finally:
        _depth -= 1
    return formula if isinstance(formula, bool) else z3.ForAll(names, formula)


def make_constant(sort: z3.SortRef) -> z3.ExprRef:
    """A constant that nothing is known about."""
    return z3.Const(f"any{next(_fresh)}!", sort)


@attrs.frozen(eq=False)
class Kind:
    """Records of one kind: the sorts of their fields in order, and the text of a field that is the same in all.

    `contents`: fields that are sets or functions. A record that has some is an element of the sort `token`.
    """

    fields: Mapping[Any, z3.SortRef | str]
    token: z3.SortRef | None = None
    contents: Mapping[str, Callable[[str, tuple[z3.ExprRef, ...]], Value]] = attrs.field(factory=dict)

    @property
    def sorts(self) -> list[z3.SortRef]:
        """The sorts of what tells the records of this kind apart."""
        plain = [sort for sort in self.fields.values() if not isinstance(sort, str)]
        return plain if self.token is None else [self.token]

    def record(self, *names: z3.ExprRef) -> dict[str, Value]:
        """The record that these terms stand for."""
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
    """Some elements: those for which a relation holds. The elements are records of a kind, or of a sort."""

    relation: Callable[..., Formula]
    kind: Kind | z3.SortRef
    is_listed = False

    def _sorts(self) -> list[z3.SortRef]:
        return self.kind.sorts if isinstance(self.kind, Kind) else [self.kind]

    def _value(self, *names: z3.ExprRef) -> Value:
        return self.kind.record(*names) if isinstance(self.kind, Kind) else names[0]

    def has(self, value: Value) -> Formula:
        if not isinstance(self.kind, Kind):
            return self.relation(to_sort(value, self.kind))
        if not isinstance(value, dict):
            raise UnsupportedExpression(f"{describe(value)} is looked for among records")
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

    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return for_all(self._sorts(), self.relation, lambda *names: holds(self._value(*names)))

    def any(self) -> Iterator[tuple[Formula, Value]]:
        names = [make_constant(sort) for sort in self._sorts()]
        yield self.relation(*names), self._value(*names)


@attrs.frozen(eq=False)
class UnionSet(Set):
    """A union."""

    parts: tuple[Set, ...]

    def has(self, value: Value) -> Formula:
        return disjoin(*(part.has(value) for part in self.parts))

    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return conjoin(*(part.every(holds) for part in self.parts))

    def any(self) -> Iterator[tuple[Formula, Value]]:
        for part in self.parts:
            yield from part.any()

    @property
    def is_listed(self) -> bool:
        return all(part.is_listed for part in self.parts)


@attrs.frozen(eq=False)
class FilteredSet(Set):
    """The elements of a set for which a condition holds."""

    whole: Set
    condition: Callable[[Value], Formula]

    def has(self, value: Value) -> Formula:
        return conjoin_lazily(self.whole.has(value), lambda: self.condition(value))

    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return self.whole.every(lambda value: imply_lazily(self.condition(value), lambda: holds(value)))

    def any(self) -> Iterator[tuple[Formula, Value]]:
        for inside, value in self.whole.any():
            yield conjoin_lazily(inside, partial(self.condition, value)), value

    @property
    def is_listed(self) -> bool:
        return self.whole.is_listed


@attrs.frozen(eq=False)
class Image(Set):
    """What an operator makes of the elements of a set."""

    source: Set
    make: Callable[[Value], Value]

    def has(self, value: Value) -> Formula:
        return self.source.some(lambda each: equal(self.make(each), value))

    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return self.source.every(lambda value: holds(self.make(value)))

    def any(self) -> Iterator[tuple[Formula, Value]]:
        for inside, value in self.source.any():
            if inside is not False:
                with assume(inside):
                    made = self.make(value)
                yield inside, made

    @property
    def is_listed(self) -> bool:
        return self.source.is_listed


@attrs.frozen(eq=False)
class EnumeratedSet(Set):
    """The elements that are written down."""

    elements: tuple[Value, ...]
    is_listed = True

    def has(self, value: Value) -> Formula:
        return disjoin(*(equal(value, each) for each in self.elements))

    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        return conjoin(*(holds(each) for each in self.elements))

    def any(self) -> Iterator[tuple[Formula, Value]]:
        for each in self.elements:
            yield True, each


def numbers(first: Value, last: Value) -> Set:
    """The numbers from the first to the last one."""
    first, last = as_number(first), as_number(last)
    if isinstance(first, int) and isinstance(last, int):
        return EnumeratedSet(tuple(range(first, last + 1)))
    return SymbolicSet(lambda x: conjoin(first <= x, x <= last), z3.IntSort())


def sequence(length: Value, at: Callable[[Value], Value]) -> TlaSequence:
    """A sequence."""
    return TlaSequence(numbers(1, length), at, length)


def list_elements(whole: Set) -> list[Value]:
    """The elements of a set in which nothing is unknown, each once.

    Raises:
        Misread: something is unknown in it, so that nobody can count its elements.
    """
    found: list[Value] = []
    if not whole.is_listed:
        raise UnsupportedExpression("the elements of this set are not known one by one")
    for inside, value in whole.any():
        same = [equal(value, each) for each in found]
        if not all(isinstance(each, bool) for each in (inside, *same)):
            raise UnsupportedExpression("it is not known which elements of this set are equal, or in it")
        if inside and not any(same):
            found.append(value)
    return found


@attrs.frozen(eq=False)
class Functions(Set):
    """All functions from a set to a set."""

    domain: Set
    values: Set

    def has(self, value: Value) -> Formula:
        if not isinstance(value, Function):
            raise UnsupportedExpression(f"{describe(value)} is looked for among functions")
        same_domain = equal(value.domain, self.domain)
        return conjoin_lazily(same_domain, lambda: self.domain.every(lambda x: self.values.has(value.apply(x))))

    def every(self, holds: Callable[[Value], Formula]) -> Formula:
        if not self.is_listed:
            raise UnsupportedExpression("the proof cannot speak of all functions from a set to a set")
        return conjoin(*(holds(each) for _, each in self.any()))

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
    def is_listed(self) -> bool:
        return self.domain.is_listed and self.values.is_listed


@attrs.frozen(eq=False)
class Subsets(Set):
    """All subsets of a set of records, tuples or elements of a sort."""

    whole: Set
    is_listed = False

    def has(self, value: Value) -> Formula:
        return as_set(value).every(self.whole.has)

    def every(self, holds: Callable[[Value], Formula]) -> Formula:  # noqa: ARG002
        raise UnsupportedExpression("the proof cannot speak of all subsets of a set")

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
    """The terms of which a value consists, each with its place in the records around it."""
    if isinstance(value, dict):
        for name in sorted(value, key=str):
            yield from _iter_parts(value[name], f"{place}.{name}")
    else:
        yield place, to_term(value)
