"""Reads TLA+: what an expression says of a state about which only some facts are known, and the steps of actions.

The reader refuses, with file, line and column, what it does not read as TLC does. Some expressions have a value only
where something else holds: a function has one inside of its domain only. The reader notes this as a demand, and the
proof has to show each demand.
"""

from __future__ import annotations

import operator
import re
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import attrs
import tla
import z3

from harness.modelcheck.tools import TlaError
from harness.proof.symbols import (
    Either,
    Formula,
    Function,
    Functions,
    Image,
    Listed,
    Misread,
    Set,
    Subsets,
    TlaSequence,
    Value,
    Where,
    a_set,
    both,
    chosen,
    either,
    elements,
    equal,
    fits,
    member,
    negated,
    number,
    numbers,
    sequence,
    shown,
    supposed,
    truth,
    where,
    wherever_read,
)

Node = Any
"""A node of the package tla's syntax tree."""


def _of(check: Callable[[Value], Value], operate: Callable[..., Value]) -> Callable[..., Value]:
    """An operator whose operands all have to pass a check."""
    return lambda *operands: operate(*map(check, operands))


_OPERATORS: dict[tuple[str, int], Callable[..., Value]] = {
    ("~", 1): _of(truth, negated),
    ("=", 2): equal,
    ("<=>", 2): _of(truth, equal),
    ("#", 2): lambda left, right: negated(equal(left, right)),
    ("\\in", 2): member,
    ("\\notin", 2): lambda element, whole: negated(member(element, whole)),
    ("\\subseteq", 2): _of(a_set, lambda part, whole: part.every(whole.has)),
    ("\\cup", 2): _of(a_set, lambda left, right: Either((left, right))),
    ("\\cap", 2): _of(a_set, lambda left, right: Where(left, right.has)),
    ("\\", 2): _of(a_set, lambda left, right: Where(left, lambda value: negated(right.has(value)))),
    ("SUBSET", 1): _of(a_set, Subsets),
    ("Cardinality", 1): _of(a_set, lambda whole: len(elements(whole))),
    ("..", 2): numbers,
    ("Len", 1): lambda one: _sequence(one).length,
    ("Append", 2): lambda before, last: _appended(_sequence(before), last),
    ("+", 2): _of(number, operator.add),
    ("-", 2): _of(number, operator.sub),
    ("-", 1): _of(number, operator.neg),
    ("*", 2): _of(number, operator.mul),
    ("\\div", 2): _of(number, lambda left, right: _divided(left, right)[0]),
    ("%", 2): _of(number, lambda left, right: _divided(left, right)[1]),
    ("<", 2): _of(number, operator.lt),
    ("<=", 2): _of(number, operator.le),
    (">", 2): _of(number, operator.gt),
    (">=", 2): _of(number, operator.ge),
}
DEPTH_MAX = 50
"""Definitions that use each other, one within the other."""

_MODULE = re.compile(r".*?^={4,}[^\n]*\n", re.MULTILINE | re.DOTALL)
_HEADER = re.compile(r"^-{4,}\s*MODULE\s+(\w+)", re.MULTILINE)


@attrs.frozen(eq=False)
class Closure:
    """An expression that a name stands for, with the names that it may use, and parameters if it is an operator. What
    the variables are depends on where the name is used: a definition may prime its parameter."""

    node: Node
    scope: Scope
    parameters: tuple[str, ...] = ()


@attrs.frozen(eq=False)
class Scope:
    """What names stand for: variables now and after the step, and parameters and bound names."""

    now: Mapping[str, Value]
    later: Mapping[str, Value] = attrs.field(factory=dict)
    names: Mapping[str, Value | Closure] = attrs.field(factory=dict)
    depth: int = 0
    """How many definitions are being read around this one."""

    def with_names(self, names: Mapping[str, Value | Closure]) -> Scope:
        """The same with further names."""
        return attrs.evolve(self, names={**self.names, **names})

    def after(self) -> Scope:
        """As the state after the step sees it."""
        return attrs.evolve(self, now=self.later, later={})


@attrs.frozen(eq=False)
class Step:
    """One way in which an action can take place: under these conditions, with these values of variables after it."""

    action: str = ""
    conditions: tuple[Formula, ...] = ()
    later: Mapping[str, Value] = attrs.field(factory=dict)


class Module:
    """The definitions of a module and of those that it extends.

    `text`: of all these modules, each up to its end. `known`: what constants stand for, and definitions that mean
    something else here. `shapes`: for each variable an example: `steps` refuses to give it a value of another shape.
    """

    def __init__(self, text: str, known: Mapping[str, Value], shapes: Mapping[str, Value] | None = None) -> None:
        self.known = known
        self.shapes = shapes or {}
        self.definitions: dict[str, Node] = {}
        self.variables: list[str] = []
        self.assumptions: list[Node] = []
        self.demands: dict[str, list[Formula]] = {}
        """For each place in the text what has to hold there, or an expression has no value."""
        self.possible: dict[str, bool] = {}
        """For each condition of an action whether it may hold in some way of taking the step."""
        self._demanding = True
        self._files: list[tuple[int, str]] = []
        first = 0
        for part in _MODULE.findall(text):
            headers = _HEADER.findall(part)
            if len(headers) != 1:
                raise TlaError(f"the proof cannot read a module inside of another one: {', '.join(headers)}")
            file = f"{headers[0]}.tla"
            if all(file != known for _, known in self._files):
                self._files.append((first, file))
                if "\t" in part:
                    line = part[: part.index("\t")].count("\n") + 1
                    raise TlaError(f"{file}, line {line}: the proof cannot read a tab")
                self._read(tla.parse("\n" * first + part))
            first += part.count("\n")
        self._acting: dict[str, bool] = {}

    def _read(self, module: Node) -> None:
        for unit in module.units:
            if _kind(unit) == "operator_definition":
                if unit.name in self.definitions:  # TLC allows that if one of the two is LOCAL
                    raise TlaError(f"{self._files[-1][1]}: the proof cannot read a second definition of {unit.name}")
                self.definitions[unit.name] = unit
            elif _kind(unit) == "axiom":
                self.assumptions.append(unit.expression)
            elif _kind(unit) == "variables":
                self.variables += [name.operator for name in unit.names]

    def place(self, node: Node) -> str:
        """File, line and column of an expression."""
        file_number = bisect_right(self._files, node.start.line, key=lambda each: each[0]) - 1
        first, file = self._files[file_number]
        return f"{file}:{node.start.line - first + 1}:{node.start.column + 1}"

    # ---- expressions

    def value(self, node: Node, scope: Scope) -> Value:
        """What an expression stands for.

        Raises:
            TlaError: the proof cannot read it as TLC does. The text says where it stands.
        """
        if node == "@":
            return scope.names["@"]
        reader = getattr(self, f"_{_kind(node)}", None)
        try:
            if reader is None:
                raise Misread(f"the proof cannot read {_kind(node)}")
            return reader(node, scope)
        except Misread as error:
            raise self._refusal(node, error) from None

    def formula(self, node: Node, scope: Scope) -> Formula:
        """What an expression stands for that has to be a truth value."""
        found = self.value(node, scope)
        try:
            return truth(found)
        except Misread as error:
            raise self._refusal(node, error) from None

    def _refusal(self, node: Node, error: Exception) -> TlaError:
        """Who refuses an expression need not know where it stands."""
        reason = error if isinstance(error, Misread) else "the proof cannot read what is defined by itself"
        return TlaError(f"{self.place(node)}: {reason}")

    def named(self, name: str, scope: Scope) -> Formula:
        """What a definition without parameters says."""
        return self.formula(self._definition(name), scope)

    def of_steps(self, name: str, scope: Scope) -> Formula:
        """What a property `[][A]_v` says of one step: A. That is more than TLC asks of steps that leave v alone."""
        node = self._definition(name)
        while _kind(node) == "parentheses":
            node = node.expression
        inner: Node = node.arguments[0] if _kind(node) == "operator_application" and node.operator == "[]" else None
        if _kind(inner) != "subscripted_action" or inner.operator != "[":
            raise TlaError(f"{self.place(node)}: {name} has to be of the form [][A]_v")
        return self.formula(inner.action, scope)

    def _definition(self, name: str) -> Node:
        """The expression of a definition without parameters."""
        definition = self.definitions.get(name)
        if definition is None or definition.arity:
            raise TlaError(f"{self._files[0][1]}: there is no definition {name} without parameters")
        return definition.definiens

    @contextmanager
    def without_demands(self) -> Iterator[None]:
        """What is read within has a value: that was shown for every state."""
        self._demanding = False
        try:
            yield
        finally:
            self._demanding = True

    def _demand(self, node: Node, formula: Formula, otherwise: str) -> None:
        if self._demanding and (needed := wherever_read(formula)) is not True:
            self.demands.setdefault(f"{self.place(node)}: {otherwise}", []).append(needed)

    def _operator_application(self, node: Node, scope: Scope) -> Value:
        name, arguments = node.operator, node.arguments or []
        if name == "'":
            return self.value(arguments[0], scope.after())
        if name == "UNCHANGED":
            return equal(self.value(arguments[0], scope.after()), self.value(arguments[0], scope))
        if name in scope.names and isinstance(scope.names[name], Closure):
            return self._used(scope.names[name], arguments, scope)
        for known in (scope.names, scope.now, self.known):
            if name in known:
                if arguments:
                    raise Misread(f"the proof cannot read {name} as an operator")
                return known[name]
        if name in self.definitions:
            return self._used(_closure(self.definitions[name], Scope({})), arguments, scope)
        if name in self.variables:
            raise Misread(f"{name} is used before the step says what it is")
        if name in {"/\\", "\\/", "=>"}:
            return self._connected(name, arguments, scope)
        if (name, len(arguments)) not in _OPERATORS:
            raise Misread(f"the proof cannot read the operator {name}")
        operands = [self.value(each, scope) for each in arguments]
        if name in {"\\div", "%"}:
            self._demand(node, number(operands[1]) > 0, "the divisor may be 0 or less")
        return _OPERATORS[name, len(arguments)](*operands)

    def _used(self, closure: Closure, arguments: Sequence[Node], scope: Scope) -> Value:
        """The value of a name that stands for an expression, in the states of the place where it is used."""
        return self.value(
            closure.node, attrs.evolve(self._inner(closure, arguments, scope), now=scope.now, later=scope.later)
        )

    def _inner(self, closure: Closure, arguments: Sequence[Node], scope: Scope) -> Scope:
        """What the expression of an operator sees when it is applied to these arguments."""
        if len(closure.parameters) != len(arguments):
            raise Misread(f"{len(closure.parameters)} arguments are needed here, not {len(arguments)}")
        if scope.depth >= DEPTH_MAX:
            raise Misread(f"{DEPTH_MAX} definitions lead here: is one of them defined by itself?")
        given = {name: Closure(each, scope) for name, each in zip(closure.parameters, arguments, strict=True)}
        return attrs.evolve(closure.scope.with_names(given), depth=scope.depth + 1)

    def _connected(self, name: str, arguments: Sequence[Node], scope: Scope) -> Formula:
        """What stands right of a premise that is false, or of a conjunct that is, may have no value."""
        if name == "=>":
            premise = self.formula(arguments[0], scope)
            return where(premise, lambda: self.formula(arguments[1], scope))
        found: list[Formula] = []
        with ExitStack() as suppositions:
            for each in arguments:
                found.append(self.formula(each, scope))
                if found[-1] is (name == "\\/"):
                    return found[-1]
                suppositions.enter_context(supposed(found[-1] if name == "/\\" else negated(found[-1])))
        return both(*found) if name == "/\\" else either(*found)

    def _vertical_list(self, node: Node, scope: Scope) -> Formula:
        return self._connected(node.operator, [item.expression for item in node.arguments], scope)

    def _parentheses(self, node: Node, scope: Scope) -> Value:
        return self.value(node.expression, scope)

    def _boolean_literal(self, node: Node, _scope: Scope) -> bool:
        return bool(node.value == "TRUE")

    def _integral_numeral(self, node: Node, _scope: Scope) -> int:
        if not node.value.isdecimal():
            raise Misread(f"the proof cannot read the number {node.value}: write it in decimal")
        return int(node.value)

    def _string_literal(self, node: Node, _scope: Scope) -> str:
        return str(node.value).strip('"')

    def _field(self, node: Node, scope: Scope) -> Value:
        return _at(self.value(node.expression, scope), node.name)

    def _record(self, node: Node, scope: Scope) -> Value:
        return {name: self.value(value, scope) for name, value in node.key_values}

    def _if(self, node: Node, scope: Scope) -> Value:
        condition = self.formula(node.predicate, scope)
        if isinstance(condition, bool):
            return self.value(node.then if condition else node.else_, scope)
        with supposed(condition):
            then = self.value(node.then, scope)
        with supposed(negated(condition)):
            otherwise = self.value(node.else_, scope)
        return chosen(condition, then, otherwise)

    def _let(self, node: Node, scope: Scope) -> Value:
        return self.value(node.expression, _with_definitions(node, scope))

    def _set_enumeration(self, node: Node, scope: Scope) -> Set:
        return Listed(tuple(self.value(each, scope) for each in node.items or []))

    def _tuple(self, node: Node, scope: Scope) -> Value:
        """A tuple is a record with the fields 1, 2 and so on; the empty one is a sequence."""
        items = {at: self.value(each, scope) for at, each in enumerate(node.items or [], start=1)}
        return items or sequence(0, lambda _: None)

    def _set_slice(self, node: Node, scope: Scope) -> Set:
        name, whole = self._declared_one([node.declaration], scope)
        return Where(whole, lambda value: self.formula(node.predicate, scope.with_names({name: value})))

    def _set_comprehension(self, node: Node, scope: Scope) -> Set:
        name, whole = self._declared_one(node.declarations, scope)
        return Image(whole, lambda value: self.value(node.item, scope.with_names({name: value})))

    def _set_of_functions(self, node: Node, scope: Scope) -> Set:
        return Functions(a_set(self.value(node.domain, scope)), a_set(self.value(node.codomain, scope)))

    def _set_of_booleans(self, _node: Node, _scope: Scope) -> Set:
        return Listed((True, False))

    def _function(self, node: Node, scope: Scope) -> Function:
        name, domain = self._declared_one(node.declaration, scope)
        return Function(domain, lambda value: self.value(node.value, scope.with_names({name: value})))

    def _function_application(self, node: Node, scope: Scope) -> Value:
        function, places = self.value(node.function, scope), [self.value(each, scope) for each in node.arguments]
        if len(places) != 1:
            raise Misread("the proof cannot read functions of several arguments")
        return self._applied_at(node, function, places[0])

    def _applied_at(self, node: Node, function: Value, place: Value) -> Value:
        if not isinstance(function, Function):
            return _at(function, place)
        inside = function.domain.has(place)
        if inside is False:
            raise Misread(f"the function has no value at {shown(place)}")
        self._demand(node, inside, f"the function may have no value at {shown(place)}")
        return function.apply(place)

    def _except(self, node: Node, scope: Scope) -> Value:
        found = self.value(node.function, scope)
        for change in node.changes:
            found = self._changed(found, change.item, change, scope)
        return found

    def _changed(self, whole: Value, path: Sequence[Any], change: Node, scope: Scope) -> Value:
        if not path:
            return self.value(change.expression, scope.with_names({"@": whole}))
        first, rest = path[0], path[1:]
        if isinstance(first, str):
            return whole | {first: self._changed(_at(whole, first), rest, change, scope)}
        if len(first) != 1 or not isinstance(whole, Function):
            raise Misread(f"the proof cannot change {shown(whole)} there")
        place = self.value(first[0], scope)
        new = self._changed(self._applied_at(change, whole, place), rest, change, scope)
        return attrs.evolve(whole, apply=lambda x: chosen(equal(x, place), new, whole.apply(x)))

    def _quantification(self, node: Node, scope: Scope) -> Formula:
        if node.quantifier not in {"\\A", "\\E"}:
            raise Misread(f"the proof cannot read {node.quantifier}")
        return self._quantified(node.quantifier, self._declared(node.declarations, scope), node.predicate, scope)

    def _quantified(self, quantifier: str, names: Sequence[tuple[str, Set]], body: Node, scope: Scope) -> Formula:
        if not names:
            return self.formula(body, scope)
        (name, whole), rest = names[0], names[1:]
        quantify = whole.every if quantifier == "\\A" else whole.some
        return quantify(lambda value: self._quantified(quantifier, rest, body, scope.with_names({name: value})))

    def _declared(self, declarations: Sequence[Node], scope: Scope) -> list[tuple[str, Set]]:
        """Names and their sets: in `i, j \\in S` the first names have no set of their own."""
        found: list[tuple[str, Set]] = []
        waiting: list[str] = []
        for each in declarations:
            if each.operator != "\\in":
                waiting.append(each.operator)
                continue
            name, whole = each.arguments
            if _kind(name) != "operator_application":
                raise Misread("the proof cannot read tuples of bound names")
            members = a_set(self.value(whole, scope))
            found += [(one, members) for one in (*waiting, name.operator)]
            waiting = []
        if waiting:
            raise Misread(f"{', '.join(waiting)}: the proof cannot read bound names without a set")
        return found

    def _declared_one(self, declarations: Sequence[Node], scope: Scope) -> tuple[str, Set]:
        found = self._declared(declarations, scope)
        if len(found) != 1:
            raise Misread("the proof cannot read several bound names here")
        return found[0]

    # ---- actions

    def steps(self, node: Node, scope: Scope, so_far: Step) -> Iterator[Step]:
        """The ways in which an action can take place, as TLC would find them: from left to right.

        Where `scope` has no variables, these are the ways in which behaviours can begin: there `x = 0` gives x its
        value, as `x' = 0` does in an action.
        """
        try:
            match _kind(node):
                case "parentheses":
                    yield from self.steps(node.expression, scope, so_far)
                case "vertical_list":
                    yield from self._joined(node.operator, [each.expression for each in node.arguments], scope, so_far)
                case "let":
                    yield from self.steps(node.expression, _with_definitions(node, scope), so_far)
                case "if" if self._opens(node, scope):
                    with supposed(both(*so_far.conditions)):
                        condition = self.formula(node.predicate, _within(scope, so_far))
                    for inside, branch in ((condition, node.then), (negated(condition), node.else_)):
                        for step in self._on_condition(branch, inside, so_far):
                            yield from self.steps(branch, scope, step)
                case "quantification" if node.quantifier == "\\E" and self._opens(node.predicate, scope):
                    with supposed(both(*so_far.conditions)):
                        declared = self._declared(node.declarations, _within(scope, so_far))
                    yield from self._existing(declared, node, scope, so_far)
                case "operator_application":
                    yield from self._applied(node, scope, so_far)
                case _:
                    yield from self._conditioned(node, scope, so_far)
        except Misread as error:
            raise self._refusal(node, error) from None

    def _opens(self, node: Node, scope: Scope) -> bool:
        """Whether an expression may give variables their values, and not only be a condition."""
        return not scope.now or self.acts(node)

    def _conditioned(self, node: Node, scope: Scope, so_far: Step) -> Iterator[Step]:
        with supposed(both(*so_far.conditions)):
            condition = self.formula(node, _within(scope, so_far))
        yield from self._on_condition(node, condition, so_far)

    def _on_condition(self, node: Node, condition: Formula, so_far: Step) -> Iterator[Step]:
        place = self.place(node)
        self.possible[place] = self.possible.get(place, False) or condition is not False
        if condition is not False:
            yield attrs.evolve(so_far, conditions=(*so_far.conditions, condition))

    def _joined(self, operator: str, parts: Sequence[Node], scope: Scope, so_far: Step) -> Iterator[Step]:
        if operator == "\\/":
            for part in parts:
                yield from self.steps(part, scope, so_far)
        elif not parts:
            yield so_far
        else:
            for step in self.steps(parts[0], scope, so_far):
                yield from self._joined(operator, parts[1:], scope, step)

    def _existing(self, names: Sequence[tuple[str, Set]], node: Node, scope: Scope, so_far: Step) -> Iterator[Step]:
        if not names:
            yield from self.steps(node.predicate, scope, so_far)
            return
        (name, whole), rest = names[0], names[1:]
        for step, value in self._picked(node, whole, so_far):
            yield from self._existing(rest, node, scope.with_names({name: value}), step)

    def _picked(self, node: Node, whole: Set, so_far: Step) -> Iterator[tuple[Step, Value]]:
        """Any element of a set, with the condition that it is one."""
        with supposed(both(*so_far.conditions)):
            found = list(whole.any())
        for inside, value in found or [(False, None)]:
            for step in self._on_condition(node, inside, so_far):
                yield step, value

    def _applied(self, node: Node, scope: Scope, so_far: Step) -> Iterator[Step]:
        name, arguments = node.operator, node.arguments or []
        if name in {"/\\", "\\/"} and self._opens(node, scope):
            yield from self._joined(name, arguments, scope, so_far)
        elif name in {"=", "\\in"} and (variable := self._target(arguments[0], scope, so_far)):
            with supposed(both(*so_far.conditions)):
                value = self.value(arguments[1], _within(scope, so_far))
            if name == "=":
                yield self._assigned(node, variable, value, so_far)
                return
            for step, each in self._picked(node, a_set(value), so_far):
                yield self._assigned(node, variable, each, step)
        elif name == "UNCHANGED":
            yield from self._unchanged(node, arguments[0], scope, so_far)
        elif name in self.definitions and name not in scope.names and self._opens(node, scope):
            definition = _closure(self.definitions[name], Scope({}))
            inner = attrs.evolve(self._inner(definition, arguments, scope), now=scope.now)
            label = so_far.action or ("" if name.endswith("Next") else name)
            yield from self.steps(definition.node, inner, attrs.evolve(so_far, action=label))
        else:
            yield from self._conditioned(node, scope, so_far)

    def _unchanged(self, node: Node, same: Node, scope: Scope, so_far: Step) -> Iterator[Step]:
        """`node` says that `same` keeps its value: each variable of a tuple, or what an expression comes to."""
        same, inner = self._resolved(same, scope)
        if _kind(same) == "tuple" and same.items:
            steps = [so_far]
            for item in same.items:
                steps = [after for step in steps for after in self._unchanged(node, item, inner, step)]
            yield from steps
        elif (variable := self._variable(same, inner)) and variable not in so_far.later and scope.now:
            yield self._assigned(node, variable, scope.now[variable], so_far)
        else:
            with supposed(both(*so_far.conditions)):
                here = _within(inner, so_far)
                condition = equal(self.value(same, here.after()), self.value(same, here))
            yield from self._on_condition(node, condition, so_far)

    def _target(self, node: Node, scope: Scope, so_far: Step) -> str | None:
        """The variable that `node = value` gives its value: `x'` in an action, `x` in what holds at the start."""
        if scope.now:
            if _kind(node) != "operator_application" or node.operator != "'":
                return None
            (node,) = node.arguments
        variable = self._variable(*self._resolved(node, scope))
        return variable if variable not in so_far.later else None

    def _variable(self, node: Node, scope: Scope) -> str | None:
        """The variable that an expression is."""
        is_one = _kind(node) == "operator_application" and node.operator in self.variables
        return node.operator if is_one and node.operator not in scope.names else None

    def _resolved(self, node: Node, scope: Scope) -> tuple[Node, Scope]:
        """The expression for which a name stands, and the scope in which to read it."""
        while True:
            if _kind(node) == "parentheses":
                node = node.expression
                continue
            if _kind(node) != "operator_application" or node.arguments:
                return node, scope
            found = scope.names.get(node.operator)
            if found is None and node.operator in self.definitions and node.operator not in self.known:
                found = _closure(self.definitions[node.operator], Scope({}))
            if not isinstance(found, Closure) or found.parameters:
                return node, scope
            node, scope = found.node, attrs.evolve(found.scope, now=scope.now, later=scope.later)

    def _assigned(self, node: Node, variable: str, value: Value, so_far: Step) -> Step:
        """The same way of taking the step, in which a variable gets a value of the shape that it always has."""
        if variable in self.shapes:
            with supposed(both(*so_far.conditions)):
                self._demand(node, fits(value, self.shapes[variable]), f"{variable} may get another domain")
        return attrs.evolve(so_far, later={**so_far.later, variable: value})

    def acts(self, node: Node) -> bool:
        """Whether an expression says how variables change."""
        if _kind(node) == "operator_application":
            if node.operator in {"UNCHANGED", "'"}:
                return True
            if node.operator in self.definitions:
                if node.operator not in self._acting:
                    self._acting[node.operator] = False
                    self._acting[node.operator] = self.acts(self.definitions[node.operator].definiens)
                return self._acting[node.operator] or any(map(self.acts, node.arguments or []))
        if isinstance(node, (tuple, list)):
            return any(map(self.acts, node))
        return False


def _within(scope: Scope, so_far: Step) -> Scope:
    """What an expression sees in the middle of a step: the variables that have a value already."""
    return attrs.evolve(scope, later=so_far.later) if scope.now else attrs.evolve(scope, now=so_far.later)


def _closure(definition: Node, scope: Scope) -> Closure:
    """What the name of a definition stands for."""
    if any(each.arguments for each in definition.arity or []):
        raise Misread(f"{definition.name}: the proof cannot read operators as parameters")
    return Closure(definition.definiens, scope, tuple(each.operator for each in definition.arity or []))


def _divided(left: Value, right: Value) -> tuple[Value, Value]:
    """Quotient and remainder. Python and TLC round down; z3 does so where the divisor is positive, and TLC's % takes no
    other one."""
    if isinstance(left, int) and isinstance(right, int):
        if right <= 0:
            raise Misread("the divisor is 0 or less")
        return divmod(left, right)
    return left / right, left % right


def _at(whole: Value, place: Value) -> Value:
    """A field of a record, or an element of a tuple."""
    if not isinstance(whole, dict) or isinstance(place, z3.ExprRef) or place not in whole:
        raise Misread(f"{shown(whole)} has no field {shown(place)}")
    return whole[place]


def _sequence(value: Value) -> TlaSequence:
    """The value, which has to be a sequence."""
    if not isinstance(value, TlaSequence):
        raise Misread(f"the proof does not know {shown(value)} as a sequence")
    return value


def _appended(before: TlaSequence, last: Value) -> TlaSequence:
    """A sequence with one more element."""
    length = before.length + 1

    def at(place: Value) -> Value:
        at_end = equal(place, length)
        return last if at_end is True else chosen(at_end, last, before.apply(place))

    return sequence(length, at)


def _with_definitions(node: Node, scope: Scope) -> Scope:
    for each in node.definitions:
        scope = scope.with_names({each.name: _closure(each, scope)})
    return scope


def _kind(node: Node) -> str:
    return str(getattr(node, "symbol", ""))
