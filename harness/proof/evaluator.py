"""Evaluates TLA+ expressions and actions over symbolic states.

Anything that cannot be evaluated with TLC's semantics is rejected with its file, line and column. Some expressions are
only partially defined, such as a function application outside its domain. For these the evaluator records a side
condition (a "demand") that the proof must discharge.
"""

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
    EnumeratedSet,
    FilteredSet,
    Formula,
    Function,
    Functions,
    Image,
    Set,
    Subsets,
    TlaSequence,
    UnionSet,
    UnsupportedExpression,
    Value,
    as_formula,
    as_number,
    as_set,
    assume,
    conjoin,
    describe,
    disjoin,
    equal,
    fits,
    if_then_else,
    imply_lazily,
    is_member,
    list_elements,
    negate,
    numbers,
    sequence,
    under_assumptions,
)

Node = Any
"""A syntax tree node from the `tla` package."""


def _make_operator(check: Callable[[Value], Value], operate: Callable[..., Value]) -> Callable[..., Value]:
    """Return an operator that applies `check` to each operand first."""
    return lambda *operands: operate(*map(check, operands))


_OPERATORS: dict[tuple[str, int], Callable[..., Value]] = {
    ("~", 1): _make_operator(as_formula, negate),
    ("=", 2): equal,
    ("<=>", 2): _make_operator(as_formula, equal),
    ("#", 2): lambda left, right: negate(equal(left, right)),
    ("\\in", 2): is_member,
    ("\\notin", 2): lambda element, whole: negate(is_member(element, whole)),
    ("\\subseteq", 2): _make_operator(as_set, lambda part, whole: part.every(whole.has)),
    ("\\cup", 2): _make_operator(as_set, lambda left, right: UnionSet((left, right))),
    ("\\cap", 2): _make_operator(as_set, lambda left, right: FilteredSet(left, right.has)),
    ("\\", 2): _make_operator(as_set, lambda left, right: FilteredSet(left, lambda value: negate(right.has(value)))),
    ("SUBSET", 1): _make_operator(as_set, Subsets),
    ("Cardinality", 1): _make_operator(as_set, lambda whole: len(list_elements(whole))),
    ("..", 2): numbers,
    ("Len", 1): lambda one: _as_sequence(one).length,
    ("Append", 2): lambda before, last: _append(_as_sequence(before), last),
    ("+", 2): _make_operator(as_number, operator.add),
    ("-", 2): _make_operator(as_number, operator.sub),
    ("-", 1): _make_operator(as_number, operator.neg),
    ("*", 2): _make_operator(as_number, operator.mul),
    ("\\div", 2): _make_operator(as_number, lambda left, right: _divide(left, right)[0]),
    ("%", 2): _make_operator(as_number, lambda left, right: _divide(left, right)[1]),
    ("<", 2): _make_operator(as_number, operator.lt),
    ("<=", 2): _make_operator(as_number, operator.le),
    (">", 2): _make_operator(as_number, operator.gt),
    (">=", 2): _make_operator(as_number, operator.ge),
}
DEPTH_MAX = 50
"""The maximum nesting depth of definitions."""

_MODULE = re.compile(r".*?^={4,}[^\n]*\n", re.MULTILINE | re.DOTALL)
_HEADER = re.compile(r"^-{4,}\s*MODULE\s+(\w+)", re.MULTILINE)


@attrs.frozen(eq=False)
class Closure:
    """An unevaluated expression, with its lexical scope and any parameters.

    State variables are resolved at the point of use, because a definition may prime its parameter.
    """

    node: Node
    scope: Scope
    parameters: tuple[str, ...] = ()


@attrs.frozen(eq=False)
class Scope:
    """The bindings of unprimed variables (`now`), primed variables (`later`) and local `names`."""

    now: Mapping[str, Value]
    later: Mapping[str, Value] = attrs.field(factory=dict)
    names: Mapping[str, Value | Closure] = attrs.field(factory=dict)
    depth: int = 0
    """The number of enclosing definitions being evaluated."""

    def with_names(self, names: Mapping[str, Value | Closure]) -> Scope:
        """Return a copy with additional bindings."""
        return attrs.evolve(self, names={**self.names, **names})

    def after(self) -> Scope:
        """Return the scope for evaluating a primed expression."""
        return attrs.evolve(self, now=self.later, later={})


@attrs.frozen(eq=False)
class Step:
    """One branch of an action: its enabling conditions and the resulting variable values."""

    action: str = ""
    conditions: tuple[Formula, ...] = ()
    later: Mapping[str, Value] = attrs.field(factory=dict)


class Module:
    """An evaluator for a module and the modules that it extends.

    Args:
        text: The concatenated source of these modules.
        known: Values for constants and overridden definitions.
        shapes: An example value for each variable. `steps` rejects assignments of a different shape.
    """

    def __init__(self, text: str, known: Mapping[str, Value], shapes: Mapping[str, Value] | None = None) -> None:
        self.known = known
        self.shapes = shapes or {}
        self.definitions: dict[str, Node] = {}
        self.variables: list[str] = []
        self.assumptions: list[Node] = []
        self.demands: dict[str, list[Formula]] = {}
        """By source location, the side conditions under which an expression is defined."""
        self.possible: dict[str, bool] = {}
        """By source location, whether an action's condition may hold in at least one branch."""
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

    def locate(self, node: Node) -> str:
        """Return an expression's location as file:line:column."""
        file_number = bisect_right(self._files, node.start.line, key=lambda each: each[0]) - 1
        first, file = self._files[file_number]
        return f"{file}:{node.start.line - first + 1}:{node.start.column + 1}"

    # ---- expressions

    def evaluate(self, node: Node, scope: Scope) -> Value:
        """Return the value of an expression, or raise TlaError with its location if it is unsupported."""
        if node == "@":
            return scope.names["@"]
        reader = getattr(self, f"_{_kind(node)}", None)
        try:
            if reader is None:
                raise UnsupportedExpression(f"the proof cannot read {_kind(node)}")
            return reader(node, scope)
        except UnsupportedExpression as error:
            raise self._make_error(node, error) from None

    def evaluate_formula(self, node: Node, scope: Scope) -> Formula:
        """Evaluate an expression that must be Boolean."""
        found = self.evaluate(node, scope)
        try:
            return as_formula(found)
        except UnsupportedExpression as error:
            raise self._make_error(node, error) from None

    def _make_error(self, node: Node, error: Exception) -> TlaError:
        """Attach a source location to an error."""
        reason = error if isinstance(error, UnsupportedExpression) else "the proof cannot read recursive definitions"
        return TlaError(f"{self.locate(node)}: {reason}")

    def evaluate_named(self, name: str, scope: Scope) -> Formula:
        """Evaluate a Boolean definition that has no parameters."""
        return self.evaluate_formula(self._definition(name), scope)

    def evaluate_action_property(self, name: str, scope: Scope) -> Formula:
        """Evaluate A for a property `[][A]_v`. This is stricter than TLC, which exempts steps that keep v."""
        node = self._definition(name)
        while _kind(node) == "parentheses":
            node = node.expression
        inner: Node = node.arguments[0] if _kind(node) == "operator_application" and node.operator == "[]" else None
        if _kind(inner) != "subscripted_action" or inner.operator != "[":
            raise TlaError(f"{self.locate(node)}: {name} has to be of the form [][A]_v")
        return self.evaluate_formula(inner.action, scope)

    def _definition(self, name: str) -> Node:
        """Return the body of a definition that has no parameters."""
        definition = self.definitions.get(name)
        if definition is None or definition.arity:
            raise TlaError(f"{self._files[0][1]}: there is no definition {name} without parameters")
        return definition.definiens

    @contextmanager
    def without_demands(self) -> Iterator[None]:
        """Suppress side conditions, for expressions already proved to be defined in every state."""
        self._demanding = False
        try:
            yield
        finally:
            self._demanding = True

    def _demand(self, node: Node, formula: Formula, otherwise: str) -> None:
        if self._demanding and (needed := under_assumptions(formula)) is not True:
            self.demands.setdefault(f"{self.locate(node)}: {otherwise}", []).append(needed)

    def _operator_application(self, node: Node, scope: Scope) -> Value:
        name, arguments = node.operator, node.arguments or []
        if name == "'":
            return self.evaluate(arguments[0], scope.after())
        if name == "UNCHANGED":
            return equal(self.evaluate(arguments[0], scope.after()), self.evaluate(arguments[0], scope))
        if name in scope.names and isinstance(scope.names[name], Closure):
            return self._evaluate_name(scope.names[name], arguments, scope)
        for known in (scope.names, scope.now, self.known):
            if name in known:
                if arguments:
                    raise UnsupportedExpression(f"the proof cannot read {name} as an operator")
                return known[name]
        if name in self.definitions:
            return self._evaluate_name(_closure(self.definitions[name], Scope({})), arguments, scope)
        if name in self.variables:
            raise UnsupportedExpression(f"{name} is used before the step assigns it")
        if name in {"/\\", "\\/", "=>"}:
            return self._evaluate_connective(name, arguments, scope)
        if (name, len(arguments)) not in _OPERATORS:
            raise UnsupportedExpression(f"the proof cannot read the operator {name}")
        operands = [self.evaluate(each, scope) for each in arguments]
        if name in {"\\div", "%"}:
            self._demand(node, as_number(operands[1]) > 0, "the divisor may be 0 or less")
        return _OPERATORS[name, len(arguments)](*operands)

    def _evaluate_name(self, closure: Closure, arguments: Sequence[Node], scope: Scope) -> Value:
        """Evaluate a closure in the caller's current and next states."""
        return self.evaluate(
            closure.node,
            attrs.evolve(self._bind_arguments(closure, arguments, scope), now=scope.now, later=scope.later),
        )

    def _bind_arguments(self, closure: Closure, arguments: Sequence[Node], scope: Scope) -> Scope:
        """Return the scope for an operator's body, with its parameters bound."""
        if len(closure.parameters) != len(arguments):
            raise UnsupportedExpression(f"{len(closure.parameters)} arguments are needed here, not {len(arguments)}")
        if scope.depth >= DEPTH_MAX:
            raise UnsupportedExpression(f"definitions are nested {DEPTH_MAX} deep: is one of them recursive?")
        given = {name: Closure(each, scope) for name, each in zip(closure.parameters, arguments, strict=True)}
        return attrs.evolve(closure.scope.with_names(given), depth=scope.depth + 1)

    def _evaluate_connective(self, name: str, arguments: Sequence[Node], scope: Scope) -> Formula:
        """Evaluate with short-circuiting: a later operand need only be defined where it affects the result."""
        if name == "=>":
            premise = self.evaluate_formula(arguments[0], scope)
            return imply_lazily(premise, lambda: self.evaluate_formula(arguments[1], scope))
        found: list[Formula] = []
        with ExitStack() as assumptions:
            for each in arguments:
                found.append(self.evaluate_formula(each, scope))
                if found[-1] is (name == "\\/"):
                    return found[-1]
                assumptions.enter_context(assume(found[-1] if name == "/\\" else negate(found[-1])))
        return conjoin(*found) if name == "/\\" else disjoin(*found)

    def _vertical_list(self, node: Node, scope: Scope) -> Formula:
        return self._evaluate_connective(node.operator, [item.expression for item in node.arguments], scope)

    def _parentheses(self, node: Node, scope: Scope) -> Value:
        return self.evaluate(node.expression, scope)

    def _boolean_literal(self, node: Node, _scope: Scope) -> bool:
        return bool(node.value == "TRUE")

    def _integral_numeral(self, node: Node, _scope: Scope) -> int:
        if not node.value.isdecimal():
            raise UnsupportedExpression(f"the proof cannot read the number {node.value}: write it in decimal")
        return int(node.value)

    def _string_literal(self, node: Node, _scope: Scope) -> str:
        return str(node.value).strip('"')

    def _field(self, node: Node, scope: Scope) -> Value:
        return _get_item(self.evaluate(node.expression, scope), node.name)

    def _record(self, node: Node, scope: Scope) -> Value:
        return {name: self.evaluate(value, scope) for name, value in node.key_values}

    def _if(self, node: Node, scope: Scope) -> Value:
        condition = self.evaluate_formula(node.predicate, scope)
        if isinstance(condition, bool):
            return self.evaluate(node.then if condition else node.else_, scope)
        with assume(condition):
            then = self.evaluate(node.then, scope)
        with assume(negate(condition)):
            otherwise = self.evaluate(node.else_, scope)
        return if_then_else(condition, then, otherwise)

    def _let(self, node: Node, scope: Scope) -> Value:
        return self.evaluate(node.expression, _with_definitions(node, scope))

    def _set_enumeration(self, node: Node, scope: Scope) -> Set:
        return EnumeratedSet(tuple(self.evaluate(each, scope) for each in node.items or []))

    def _tuple(self, node: Node, scope: Scope) -> Value:
        """Represent a tuple as a record keyed from 1, and the empty tuple as a sequence."""
        items = {at: self.evaluate(each, scope) for at, each in enumerate(node.items or [], start=1)}
        return items or sequence(0, lambda _: None)

    def _set_slice(self, node: Node, scope: Scope) -> Set:
        name, whole = self._read_declaration([node.declaration], scope)
        return FilteredSet(whole, lambda value: self.evaluate_formula(node.predicate, scope.with_names({name: value})))

    def _set_comprehension(self, node: Node, scope: Scope) -> Set:
        name, whole = self._read_declaration(node.declarations, scope)
        return Image(whole, lambda value: self.evaluate(node.item, scope.with_names({name: value})))

    def _set_of_functions(self, node: Node, scope: Scope) -> Set:
        return Functions(as_set(self.evaluate(node.domain, scope)), as_set(self.evaluate(node.codomain, scope)))

    def _set_of_booleans(self, _node: Node, _scope: Scope) -> Set:
        return EnumeratedSet((True, False))

    def _function(self, node: Node, scope: Scope) -> Function:
        name, domain = self._read_declaration(node.declaration, scope)
        return Function(domain, lambda value: self.evaluate(node.value, scope.with_names({name: value})))

    def _function_application(self, node: Node, scope: Scope) -> Value:
        function, places = self.evaluate(node.function, scope), [self.evaluate(each, scope) for each in node.arguments]
        if len(places) != 1:
            raise UnsupportedExpression("the proof cannot read functions of several arguments")
        return self._apply_at(node, function, places[0])

    def _apply_at(self, node: Node, function: Value, place: Value) -> Value:
        if not isinstance(function, Function):
            return _get_item(function, place)
        inside = function.domain.has(place)
        if inside is False:
            raise UnsupportedExpression(f"the function has no value at {describe(place)}")
        self._demand(node, inside, f"the function may have no value at {describe(place)}")
        return function.apply(place)

    def _except(self, node: Node, scope: Scope) -> Value:
        found = self.evaluate(node.function, scope)
        for change in node.changes:
            found = self._update_path(found, change.item, change, scope)
        return found

    def _update_path(self, whole: Value, path: Sequence[Any], change: Node, scope: Scope) -> Value:
        if not path:
            return self.evaluate(change.expression, scope.with_names({"@": whole}))
        first, rest = path[0], path[1:]
        if isinstance(first, str):
            return whole | {first: self._update_path(_get_item(whole, first), rest, change, scope)}
        if len(first) != 1 or not isinstance(whole, Function):
            raise UnsupportedExpression(f"the proof cannot change {describe(whole)} there")
        place = self.evaluate(first[0], scope)
        new = self._update_path(self._apply_at(change, whole, place), rest, change, scope)
        return attrs.evolve(whole, apply=lambda x: if_then_else(equal(x, place), new, whole.apply(x)))

    def _quantification(self, node: Node, scope: Scope) -> Formula:
        if node.quantifier not in {"\\A", "\\E"}:
            raise UnsupportedExpression(f"the proof cannot read {node.quantifier}")
        return self._quantify(node.quantifier, self._read_declarations(node.declarations, scope), node.predicate, scope)

    def _quantify(self, quantifier: str, names: Sequence[tuple[str, Set]], body: Node, scope: Scope) -> Formula:
        if not names:
            return self.evaluate_formula(body, scope)
        (name, whole), rest = names[0], names[1:]
        quantify = whole.every if quantifier == "\\A" else whole.some
        return quantify(lambda value: self._quantify(quantifier, rest, body, scope.with_names({name: value})))

    def _read_declarations(self, declarations: Sequence[Node], scope: Scope) -> list[tuple[str, Set]]:
        r"""Return each bound name with its set. In `i, j \in S`, both names range over S."""
        found: list[tuple[str, Set]] = []
        waiting: list[str] = []
        for each in declarations:
            if each.operator != "\\in":
                waiting.append(each.operator)
                continue
            name, whole = each.arguments
            if _kind(name) != "operator_application":
                raise UnsupportedExpression("the proof cannot read tuples of bound names")
            members = as_set(self.evaluate(whole, scope))
            found += [(one, members) for one in (*waiting, name.operator)]
            waiting = []
        if waiting:
            raise UnsupportedExpression(f"{', '.join(waiting)}: the proof cannot read bound names without a set")
        return found

    def _read_declaration(self, declarations: Sequence[Node], scope: Scope) -> tuple[str, Set]:
        found = self._read_declarations(declarations, scope)
        if len(found) != 1:
            raise UnsupportedExpression("the proof cannot read several bound names here")
        return found[0]

    # ---- actions

    def steps(self, node: Node, scope: Scope, so_far: Step) -> Iterator[Step]:
        """Expand an action from left to right, as TLC does.

        If `scope` has no variables, the node is an initial predicate, in which `x = 0` assigns to x.

        Yields:
            Each branch of the action.

        Raises:
            TlaError: The action uses an unsupported expression.
        """
        try:
            match _kind(node):
                case "parentheses":
                    yield from self.steps(node.expression, scope, so_far)
                case "vertical_list":
                    yield from self._expand_junction(
                        node.operator, [each.expression for each in node.arguments], scope, so_far
                    )
                case "let":
                    yield from self.steps(node.expression, _with_definitions(node, scope), so_far)
                case "if" if self._may_assign(node, scope):
                    with assume(conjoin(*so_far.conditions)):
                        condition = self.evaluate_formula(node.predicate, _make_step_scope(scope, so_far))
                    for inside, branch in ((condition, node.then), (negate(condition), node.else_)):
                        for step in self._on_condition(branch, inside, so_far):
                            yield from self.steps(branch, scope, step)
                case "quantification" if node.quantifier == "\\E" and self._may_assign(node.predicate, scope):
                    with assume(conjoin(*so_far.conditions)):
                        declared = self._read_declarations(node.declarations, _make_step_scope(scope, so_far))
                    yield from self._expand_exists(declared, node, scope, so_far)
                case "operator_application":
                    yield from self._expand_application(node, scope, so_far)
                case _:
                    yield from self._expand_condition(node, scope, so_far)
        except UnsupportedExpression as error:
            raise self._make_error(node, error) from None

    def _may_assign(self, node: Node, scope: Scope) -> bool:
        """Return whether an expression can assign to variables."""
        return not scope.now or self.is_action(node)

    def _expand_condition(self, node: Node, scope: Scope, so_far: Step) -> Iterator[Step]:
        with assume(conjoin(*so_far.conditions)):
            condition = self.evaluate_formula(node, _make_step_scope(scope, so_far))
        yield from self._on_condition(node, condition, so_far)

    def _on_condition(self, node: Node, condition: Formula, so_far: Step) -> Iterator[Step]:
        place = self.locate(node)
        self.possible[place] = self.possible.get(place, False) or condition is not False
        if condition is not False:
            yield attrs.evolve(so_far, conditions=(*so_far.conditions, condition))

    def _expand_junction(self, operator: str, parts: Sequence[Node], scope: Scope, so_far: Step) -> Iterator[Step]:
        if operator == "\\/":
            for part in parts:
                yield from self.steps(part, scope, so_far)
        elif not parts:
            yield so_far
        else:
            for step in self.steps(parts[0], scope, so_far):
                yield from self._expand_junction(operator, parts[1:], scope, step)

    def _expand_exists(
        self, names: Sequence[tuple[str, Set]], node: Node, scope: Scope, so_far: Step
    ) -> Iterator[Step]:
        if not names:
            yield from self.steps(node.predicate, scope, so_far)
            return
        (name, whole), rest = names[0], names[1:]
        for step, value in self._pick_element(node, whole, so_far):
            yield from self._expand_exists(rest, node, scope.with_names({name: value}), step)

    def _pick_element(self, node: Node, whole: Set, so_far: Step) -> Iterator[tuple[Step, Value]]:
        """Yield arbitrary elements of a set, each with a step that assumes its membership."""
        with assume(conjoin(*so_far.conditions)):
            found = list(whole.any())
        for inside, value in found or [(False, None)]:
            for step in self._on_condition(node, inside, so_far):
                yield step, value

    def _expand_application(self, node: Node, scope: Scope, so_far: Step) -> Iterator[Step]:
        name, arguments = node.operator, node.arguments or []
        if name in {"/\\", "\\/"} and self._may_assign(node, scope):
            yield from self._expand_junction(name, arguments, scope, so_far)
        elif name in {"=", "\\in"} and (variable := self._find_target(arguments[0], scope, so_far)):
            with assume(conjoin(*so_far.conditions)):
                value = self.evaluate(arguments[1], _make_step_scope(scope, so_far))
            if name == "=":
                yield self._assign(node, variable, value, so_far)
                return
            for step, each in self._pick_element(node, as_set(value), so_far):
                yield self._assign(node, variable, each, step)
        elif name == "UNCHANGED":
            yield from self._expand_unchanged(node, arguments[0], scope, so_far)
        elif name in self.definitions and name not in scope.names and self._may_assign(node, scope):
            definition = _closure(self.definitions[name], Scope({}))
            inner = attrs.evolve(self._bind_arguments(definition, arguments, scope), now=scope.now)
            label = so_far.action or ("" if name.endswith("Next") else name)
            yield from self.steps(definition.node, inner, attrs.evolve(so_far, action=label))
        else:
            yield from self._expand_condition(node, scope, so_far)

    def _expand_unchanged(self, node: Node, same: Node, scope: Scope, so_far: Step) -> Iterator[Step]:
        """Expand `UNCHANGED same`, for a variable, a tuple or any other expression."""
        same, inner = self._resolve(same, scope)
        if _kind(same) == "tuple" and same.items:
            steps = [so_far]
            for item in same.items:
                steps = [after for step in steps for after in self._expand_unchanged(node, item, inner, step)]
            yield from steps
        elif (variable := self._variable(same, inner)) and variable not in so_far.later and scope.now:
            yield self._assign(node, variable, scope.now[variable], so_far)
        else:
            with assume(conjoin(*so_far.conditions)):
                here = _make_step_scope(inner, so_far)
                condition = equal(self.evaluate(same, here.after()), self.evaluate(same, here))
            yield from self._on_condition(node, condition, so_far)

    def _find_target(self, node: Node, scope: Scope, so_far: Step) -> str | None:
        """Return the variable that `node = value` assigns: `x'` in an action, or `x` in an initial predicate."""
        if scope.now:
            if _kind(node) != "operator_application" or node.operator != "'":
                return None
            (node,) = node.arguments
        variable = self._variable(*self._resolve(node, scope))
        return variable if variable not in so_far.later else None

    def _variable(self, node: Node, scope: Scope) -> str | None:
        """Return the variable's name if the expression is a state variable."""
        is_one = _kind(node) == "operator_application" and node.operator in self.variables
        return node.operator if is_one and node.operator not in scope.names else None

    def _resolve(self, node: Node, scope: Scope) -> tuple[Node, Scope]:
        """Follow names and parentheses to the underlying expression, and return it with its scope."""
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

    def _assign(self, node: Node, variable: str, value: Value, so_far: Step) -> Step:
        """Return the step with a variable assigned, and require the value to have the variable's shape."""
        if variable in self.shapes:
            with assume(conjoin(*so_far.conditions)):
                self._demand(node, fits(value, self.shapes[variable]), f"{variable} may get another domain")
        return attrs.evolve(so_far, later={**so_far.later, variable: value})

    def is_action(self, node: Node) -> bool:
        """Return whether an expression contains primes or UNCHANGED."""
        if _kind(node) == "operator_application":
            if node.operator in {"UNCHANGED", "'"}:
                return True
            if node.operator in self.definitions:
                if node.operator not in self._acting:
                    self._acting[node.operator] = False
                    self._acting[node.operator] = self.is_action(self.definitions[node.operator].definiens)
                return self._acting[node.operator] or any(map(self.is_action, node.arguments or []))
        if isinstance(node, (tuple, list)):
            return any(map(self.is_action, node))
        return False


def _make_step_scope(scope: Scope, so_far: Step) -> Scope:
    """Return a scope that includes the step's assignments so far."""
    return attrs.evolve(scope, later=so_far.later) if scope.now else attrs.evolve(scope, now=so_far.later)


def _closure(definition: Node, scope: Scope) -> Closure:
    """Create the closure for a definition."""
    if any(each.arguments for each in definition.arity or []):
        raise UnsupportedExpression(f"{definition.name}: the proof cannot read operators as parameters")
    return Closure(definition.definiens, scope, tuple(each.operator for each in definition.arity or []))


def _divide(left: Value, right: Value) -> tuple[Value, Value]:
    """Return quotient and remainder. Python, TLC and z3 agree on rounding only for positive divisors."""
    if isinstance(left, int) and isinstance(right, int):
        if right <= 0:
            raise UnsupportedExpression("the divisor is 0 or less")
        return divmod(left, right)
    return left / right, left % right


def _get_item(whole: Value, place: Value) -> Value:
    """Return a record field or tuple element."""
    if not isinstance(whole, dict) or isinstance(place, z3.ExprRef) or place not in whole:
        raise UnsupportedExpression(f"{describe(whole)} has no field {describe(place)}")
    return whole[place]


def _as_sequence(value: Value) -> TlaSequence:
    """Return the value, checking that it is a sequence."""
    if not isinstance(value, TlaSequence):
        raise UnsupportedExpression(f"expected a sequence, got {describe(value)}")
    return value


def _append(before: TlaSequence, last: Value) -> TlaSequence:
    """Return the sequence with an element appended."""
    length = before.length + 1

    def at(place: Value) -> Value:
        at_end = equal(place, length)
        return last if at_end is True else if_then_else(at_end, last, before.apply(place))

    return sequence(length, at)


def _with_definitions(node: Node, scope: Scope) -> Scope:
    for each in node.definitions:
        scope = scope.with_names({each.name: _closure(each, scope)})
    return scope


def _kind(node: Node) -> str:
    return str(getattr(node, "symbol", ""))
