r"""Lints TLA+ modules, chiefly to ensure that processes share information only through messages.

Annotations declare who owns each variable and who performs each action::

    VARIABLES
      \* @owner: server
      table,
      \* @owner: host
      installed,
      \* @owner: network
      msgs,
      \* @owner: ghost
      history

    \* @actor: host h
    Install(h) == ...

The check starts at each definition whose name ends in Next. Extended modules are read too, but checked separately.

* An action may mention only its actors' variables and the network's.
* If the actor has a parameter, its variables may be accessed only at that index.
* Any action may write a ghost variable, but may read one only in an assignment to a ghost.
* The actors `environment` and `everybody` (for conjuncts common to all steps) may mention any owner's variables.
  No other actor may mention the environment's.
"""

import re
import sys
from collections.abc import Hashable, Iterable, Iterator, Mapping
from pathlib import Path

import attrs

from harness.modelcheck.cfgfile import Cfg, parse_cfg
from harness.modelcheck.manifest import Suite
from harness.modelcheck.modules import (
    names_after,
    read_extended_text,
    read_module,
    read_used_modules,
    read_whole_text,
    search_path,
)
from harness.modelcheck.tlamodule import (
    Definition,
    Node,
    TlaModule,
    blank,
    kind_of,
    list_children,
    operator_of,
    parse_module,
    quote,
    strip_positions,
    walk,
)
from harness.modelcheck.tlc import temporal_by_name
from harness.modelcheck.tools import TlaError, read_text

NETWORK = "network"
GHOST = "ghost"
ENVIRONMENT = "environment"
EVERYBODY = "everybody"
_TOGETHER_REJECTED = {"server", "host"}


@attrs.frozen
class Use:
    """One occurrence of a variable in an action."""

    variable: str
    line: int
    index: str | None
    written: bool
    in_ghost_assignment: bool
    definition: str


def require_clean(suite: Suite) -> None:
    """Raise TlaError on lint errors, since they can make a model skip an action and pass incorrectly."""
    reject(lint_suite(suite))


def reject(found: Iterable[str]) -> None:
    """Raise TlaError with the given lint errors, if there are any."""
    if faults := list(dict.fromkeys(found)):
        raise TlaError("lint: " + "\n       ".join(faults))


def lint_suite(suite: Suite) -> Iterator[str]:
    """Yield the lint errors in a suite. Modules marked `lint_exempt` skip the ownership rules."""
    names = {c.source.stem: c.source for c in suite.configs} | {m.module: m.source for m in suite.mutants}
    for name, source in sorted(names.items()):
        path = source.with_name(f"{name}.tla")
        # A module without variables, such as a shared rule, has nothing that a process could own.
        if path.is_file() and name not in suite.lint_exempt and names_after("VARIABLES?", read_whole_text(path)):
            text = read_text(path)
            yield from lint_text(text, path.name, read_extended_text(text, path.parent))
    yield from _lint_views(suite)
    settable = {file: _list_settable(file.with_suffix(".tla"), file.parent) for file in {c.file for c in suite.configs}}
    for config in suite.configs:
        yield from (f"{config.name}: {fault}" for fault in _lint_constants(config.read(), settable[config.file]))
    directories = {source.parent for source in names.values()}  # parsing is slow, and a suite may be one module
    for path in sorted(each for directory in directories for each in directory.glob("*.tla")):
        yield from (f"{path.name}: {fault}" for fault in lint_next(read_module(path), read_whole_text(path)))


def lint_model(module: Path, cfg: Cfg, library: Path) -> Iterator[str]:
    """Lint one model and the modules that it uses, without a manifest.

    The conventions apply outside `library` only to modules that have or inherit an `@actor`. Only library modules and
    their copies must include every action, since a user's model may omit steps deliberately.

    Yields:
        Error messages.
    """
    directories = search_path(module, library)
    texts = read_used_modules(module, *directories)
    yield from _lint_constants(cfg, _list_settable(module, *directories))
    yield from _lint_checks(cfg, module, directories)
    for path, text in texts.items():
        extended = read_extended_text(text, *directories)
        if "@actor:" in text:
            yield from lint_text(text, path.name, extended)
        if is_of_library := any(library.rglob(path.name)):
            yield from (f"{path.name}: {fault}" for fault in lint_next(text, text + extended))
        if path == module and cfg.has("VIEW") and (is_of_library or "@actor:" in text + extended):
            yield from (f"{path.name}: {fault}" for fault in lint_view(text + extended, cfg.names("VIEW")[0]))


def _list_settable(module: Path, *directories: Path) -> set[str]:
    """Return the names to which a configuration can give a value: constants and definitions."""
    texts = read_used_modules(module, *directories)
    constants = names_after("CONSTANTS?", texts[module] + read_extended_text(texts[module], *directories))
    definitions = re.findall(r"\b(\w+)\s*(?:\([\w\s,]*\)|\[[^\]=]*\])?\s*==", blank("".join(texts.values())))
    return {*constants, *definitions, "Nat", "Int", "Real"}


def _lint_constants(cfg: Cfg, settable: set[str]) -> Iterator[str]:
    """Report assignments to unknown names, which TLC ignores. `a = a` declares a model value and is allowed."""
    text = re.sub(r'"[^"]*"', '""', " ".join(cfg.names("CONSTANT")))
    for name, value in re.findall(r"(\w+) ?= ?(\w*)", text):
        if name not in settable and name != value:
            yield f"TLC ignores {name} in the configuration: the model has no such constant or definition"


def _lint_checks(cfg: Cfg, module: Path, directories: list[Path]) -> Iterator[str]:
    """Report a configuration that checks nothing, or lists an invariant as a property.

    Manifest configs do not need this rule: a mutant or an unfair run must violate their properties.

    Yields:
        Error messages.
    """
    if not (cfg.invariants or cfg.properties or cfg.deadlock or cfg.has("POSTCONDITION")):
        yield "the configuration checks nothing: it has no INVARIANT, no PROPERTY, and CHECK_DEADLOCK FALSE"
    temporal = temporal_by_name(module, directories) if cfg.properties else {}
    replaced = dict(re.findall(r"(\w+) ?<- ?(\w+)", " ".join(cfg.names("CONSTANT"))))
    if any(temporal.get(new) and not temporal.get(old) for old, new in replaced.items()):
        return  # the parser cannot see substitutions, which may make any property temporal
    for name in cfg.properties:
        if temporal.get(replaced.get(name, name)) is False:
            yield f"TLC checks PROPERTY {name} only in initial states: list it under INVARIANT"


def lint_next(own: str, whole: str) -> Iterator[str]:
    """Check that a model's next-state relation includes every action and condition of the specification's `Next`.

    This applies to the module's last `...Next` and to any that a `...Spec` uses. A model that relists the actions, as
    `MCNext` does, evaluates neither the original `Next` nor `Spec`. The step of a `...Spec` must therefore be exactly a
    `...Next`.

    Args:
        own: The module's text.
        whole: The same text, followed by the modules that it extends.

    Yields:
        Error messages.
    """
    module, defined = parse_module(whole), parse_module(own).definitions
    roots = [name for name in defined if name.endswith("Next")][-1:]
    for name in (each for each in defined if each.endswith("Spec")):
        boxed = (each.arguments[0] for each in walk(module.definitions[name].body) if operator_of(each) == "[]")
        for step in (quote(each.action) for each in boxed if kind_of(each) == "subscripted_action"):
            if not re.fullmatch(r"\w*Next", step):
                yield f"{name} has the step `{step}`, which no model reads: put its actions into Next"
            elif step in defined.keys() - roots:
                roots.append(step)
    for root in roots:
        reached = _find_reachable(module, root)
        lists = (module.definitions[name] for name in reached if name == root or _lists_actions(module, name))
        copied = {strip_positions(part) for each in lists for part in _split_choices(each.body, set())}
        for name, definition in module.definitions.items():
            if name in reached or name.startswith(("MC", "SIM")):  # conditions in other models are only their bounds
                continue
            if definition.actors:
                yield f"action {name} is not in {root}, so TLC never takes it"
            elif name.endswith("Next"):
                leaves = (part for part in _split_choices(definition.body, copied) if not _list_choices(part))
                for rest in (quote(part) for part in leaves if not _is_plain_step(module, part)):
                    yield f"{root} does not evaluate {name}, so TLC would ignore `{rest}` there: put it into an action"


def _lists_actions(module: TlaModule, name: str) -> bool:
    """Return whether a definition calls actions."""
    return any(module.definitions[callee].actors for callee in module.list_callees(module.definitions[name].body))


def _find_reachable(module: TlaModule, root: str) -> set[str]:
    """Return `root` and the definitions that it calls, transitively."""
    reached, waiting = set[str](), [root]
    while waiting:
        if (name := waiting.pop()) not in reached:
            reached.add(name)
            waiting += module.list_callees(module.definitions[name].body)
    return reached


def _list_choices(node: Node) -> list[Node]:
    """Return the parts of a disjunction, conjunction, existential quantifier or parenthesis, and otherwise nothing."""
    if getattr(node, "quantifier", "") == "\\E":
        return [node.declarations, node.predicate]
    return list_children(node) if operator_of(node) in ("\\/", "/\\") or kind_of(node) == "parentheses" else []


def _split_choices(node: Node, skipped: set[Hashable]) -> Iterator[Node]:
    """Yield a list of actions and its parts, down to the actions and conditions. Those in `skipped` are omitted."""
    if strip_positions(node) not in skipped:
        yield node
        for part in _list_choices(node):
            yield from _split_choices(part, skipped)


def _is_plain_step(module: TlaModule, node: Node) -> bool:
    """Return whether an expression only calls an action or a `...Next`, with names or numbers as its arguments."""
    called = module.definitions.get(operator_of(node))
    is_step = called is not None and (bool(called.actors) or called.name.endswith("Next"))
    return is_step and not any(map(list_children, list_children(node)))


def _lint_views(suite: Suite) -> Iterator[str]:
    """Check the views of all configs."""
    views = {
        (config.source.with_name(f"{config.module}.tla"), view)
        for config in suite.configs
        for view in config.read().names("VIEW")
    }
    for path, view in sorted(views):
        text = read_text(path)
        yield from (
            f"{path.name}: {fault}" for fault in lint_view(f"{text}\n{read_extended_text(text, path.parent)}", view)
        )


def lint_view(text: str, view: str) -> Iterator[str]:
    """Check that a view hides nothing unconditionally, since TLC merges states with equal views.

    A view must mention every variable. A CASE arm must not be `-> FALSE`, which would also hide message kinds that are
    added later.

    Yields:
        Error messages.
    """
    module = parse_module(text)
    if view not in module.definitions:
        yield f"a config names the VIEW {view}, which is not defined"
        return
    mentioned = set[str]()
    for name in sorted(_find_reachable(module, view)):
        nodes = list(walk(module.definitions[name].body))
        mentioned.update(map(operator_of, nodes))
        cases = (each for each in nodes if kind_of(each) == "cases")
        arms = [arm for each in cases for arm in (each.other, *(case.expression for case in each.cases)) if arm]
        if any(kind_of(arm) == "boolean_literal" and arm.value == "FALSE" for arm in arms):
            yield f"view {view}: {name} hides state unconditionally: -> FALSE"
    if missing := [variable for variable in dict.fromkeys(module.variables) if variable not in mentioned]:
        yield f"view {view} does not mention {', '.join(missing)}"


def lint_text(text: str, name: str, extended: str = "") -> list[str]:
    """Return a module's ownership errors, prefixed with `name`. `extended` is the text of the modules it extends."""
    module = parse_module(f"{text}\n{extended}")
    own = text.count("\n") + 1
    faults = [f"{name}: variable {v} has no @owner" for v in module.variables if v not in module.owners]
    roots = [each.name for each in module.definitions.values() if each.name.endswith("Next") and each.line <= own]
    if not module.variables or not roots:
        return [f"{name}: no VARIABLES or no Next to check"]
    for action in _find_actions(module, roots, own, faults, name):
        for line, fault in _check_action(module, action):  # lines past `own` belong to an extended module
            faults.append(f"{name}:{line if line <= own else action.line}: {fault}")
    return list(dict.fromkeys(faults))


def _find_actions(module: TlaModule, roots: list[str], own: int, faults: list[str], name: str) -> list[Definition]:
    """Return the `@actor` definitions within the first `own` lines that are reachable from the roots."""
    found: list[Definition] = []
    seen: set[str] = set()
    waiting = roots
    while waiting:
        definition = module.definitions[waiting.pop()]
        if definition.name in seen or definition.line > own:
            continue
        seen.add(definition.name)
        if definition.actors:
            found.append(definition)
            continue
        if {"'", "UNCHANGED"}.intersection(map(operator_of, walk(definition.body))):
            faults.append(f"{name}:{definition.line}: action {definition.name} has no @actor")
        waiting += module.list_callees(definition.body)
    return sorted(found, key=lambda d: d.line)


def _check_action(module: TlaModule, action: Definition) -> Iterator[tuple[int, str]]:
    actors = {actor.owner: actor.parameter for actor in action.actors}
    label = f"action {action.name} of " + " and ".join(actors)
    if set(actors) >= _TOGETHER_REJECTED:
        yield action.line, f"{label}: a server and a host cannot act in one step"
    for parameter in actors.values():
        if parameter is not None and parameter not in action.parameters:
            yield action.line, f"{label}: {parameter} is not a parameter"
    for use in _UseFinder(module, (action.name,), {}).find(action.body):
        via = "" if use.definition == action.name else f" (in {use.definition})"
        fault = _find_fault(module.owners.get(use.variable, "nobody"), actors, use)
        if fault:
            yield use.line, f"{label} {fault}{via}"


def _find_fault(owner: str, actors: Mapping[str, str | None], use: Use) -> str | None:
    if owner == GHOST:
        if use.written or use.in_ghost_assignment:
            return None
        return f"reads the ghost variable {use.variable} outside an assignment to a ghost"
    if use.in_ghost_assignment or owner == NETWORK or actors.keys() & {ENVIRONMENT, EVERYBODY}:
        return None
    if owner not in actors:
        return f"mentions {use.variable}, which belongs to {owner}"
    parameter = actors[owner]
    if parameter is not None and use.index != parameter:
        place = "as a whole" if use.index is None else f"at {use.index}"
        return f"uses {use.variable} {place}, not at its own {parameter}"
    return None


@attrs.frozen
class _UseFinder:
    """Finds the uses of variables in the last definition of `path`, and in the definitions that it calls.

    Attributes:
        binding: The action's expression for each parameter of that definition.
    """

    module: TlaModule
    path: tuple[str, ...]
    binding: Mapping[str, str]
    in_ghost: bool = False

    def find(self, node: Node) -> Iterator[Use]:
        """Yield the uses in an expression, except those that UNCHANGED lists."""
        operator, children, inner = operator_of(node), list_children(node), self
        if operator == "UNCHANGED":
            return
        if operator in ("=", "\\in") and operator_of(children[0]) == "'" and (name := self._variable(children[0])):
            value = children[-1]
            is_update = kind_of(value) == "except" and self._variable(value.function) == name
            yield self._use(name, children.pop(0), self._index(value) if is_update else None, written=True)
            inner = attrs.evolve(self, in_ghost=self.in_ghost or self.module.owners.get(name) == GHOST)
        elif kind_of(node) in ("function_application", "except") and (name := self._variable(node.function)):
            yield self._use(name, children.pop(0), self._index(node))
        elif operator in self.module.variables:
            yield self._use(operator, node, None)
        elif (callee := self.module.definitions.get(operator)) and operator not in self.path:
            binding = dict(zip(callee.parameters, map(self._resolve, children), strict=False))
            yield from attrs.evolve(self, path=(*self.path, operator), binding=binding).find(callee.body)
        for child in children:
            yield from inner.find(child)

    def _variable(self, node: Node) -> str | None:
        """Return `v` if the expression is the variable `v` or `v'`."""
        name = operator_of(node.arguments[0] if operator_of(node) == "'" else node)
        return name if name in self.module.variables else None

    def _index(self, node: Node) -> str | None:
        """Return `h` for `v[h]` or `[v EXCEPT ![h] = ...]`, or None if the clauses have no index in common."""
        selectors = [each.item[0] for each in node.changes] if kind_of(node) == "except" else [node.arguments]
        indices = {self._resolve(each[0]) if isinstance(each, list) else None for each in selectors}
        return indices.pop() if len(indices) == 1 else None

    def _resolve(self, node: Node) -> str:
        """Return an expression in the action's terms. A helper's own names must not be mistaken for the action's."""
        text = "a computed index" if list_children(node) else operator_of(node) or getattr(node, "value", "a constant")
        return self.binding.get(text, f"{text} of {self.path[-1]}" if len(self.path) > 1 else text)

    def _use(self, variable: str, node: Node, index: str | None, *, written: bool = False) -> Use:
        line = self.module.definitions[self.path[-1]].module_line + node.start.line
        return Use(variable, line, index, written, self.in_ghost, self.path[-1])


if __name__ == "__main__":  # for tla/check
    checked, configuration, modules = (Path(argument).resolve() for argument in sys.argv[1:])
    try:
        reject(lint_model(checked, parse_cfg(read_text(configuration)), modules))
    except TlaError as error:
        sys.exit(f"\nTLC found no error, but this run does not count:\nerror: {error}")
