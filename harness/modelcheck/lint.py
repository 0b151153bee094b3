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

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Mapping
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
from harness.modelcheck.tlamodule import Definition, TlaModule, blank, find_misread_lines, parse_module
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
    for path in sorted(suite.directory.rglob("*.tla")):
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
    if not (cfg.invariants or cfg.properties or cfg.deadlock):
        yield "the configuration checks nothing: it has no INVARIANT, no PROPERTY, and CHECK_DEADLOCK FALSE"
    temporal = temporal_by_name(module, directories) if cfg.properties else {}
    replaced = dict(re.findall(r"(\w+) ?<- ?(\w+)", " ".join(cfg.names("CONSTANT"))))
    if any(temporal.get(new) and not temporal.get(old) for old, new in replaced.items()):
        return  # the parser cannot see substitutions, which may make any property temporal
    for name in cfg.properties:
        if temporal.get(replaced.get(name, name)) is False:
            yield f"TLC checks PROPERTY {name} only in initial states: list it under INVARIANT"


def _lint_layout(text: str) -> Iterator[str]:
    """Report definitions and variables whose layout would hide them from the other rules."""
    for line in find_misread_lines(text):
        yield f"cannot read `{line}`: begin a line with `Name ==`, `Name(a, b) ==` or VARIABLES; indent within a LET"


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
    yield from _lint_layout(own)
    module, defined = parse_module(whole), parse_module(own).definitions
    roots = [name for name in defined if name.endswith("Next")][-1:]
    for name, definition in defined.items():
        for step in re.findall(r"\[\]\[(.*?)\]_", definition.body, re.DOTALL) if name.endswith("Spec") else ():
            if not re.fullmatch(r"\w*Next", step.strip()):
                yield f"{name} has the step `{' '.join(step.split())}`, which no model reads: put its actions into Next"
            elif step.strip() in defined.keys() - roots:
                roots.append(step.strip())
    for root in roots:
        reached = _find_reachable(module, root)
        lists = (name for name in sorted(reached) if name == root or _lists_actions(module, name))
        copy = "\n".join(module.definitions[name].body for name in lists)
        for name, definition in module.definitions.items():
            if name in reached or name.startswith(("MC", "SIM")):  # conditions in other models are only their bounds
                continue
            if definition.actors:
                yield f"action {name} is not in {root}, so TLC never takes it"
            elif name.endswith("Next") and (rest := _extract_conditions(module, definition.body, copy)).strip("() "):
                yield f"{root} does not evaluate {name}, so TLC would ignore `{rest}` there: put it into an action"


def _lists_actions(module: TlaModule, name: str) -> bool:
    """Return whether a definition calls actions."""
    return any(module.definitions[callee].actors for callee, _, _ in module.find_calls(module.definitions[name].body))


def _find_reachable(module: TlaModule, root: str) -> set[str]:
    """Return `root` and the definitions that it calls, transitively."""
    reached, waiting = set[str](), [root]
    while waiting:
        if (name := waiting.pop()) not in reached:
            reached.add(name)
            waiting += [callee for callee, _, _ in module.find_calls(module.definitions[name].body)]
    return reached


def _extract_conditions(module: TlaModule, listed: str, copy: str) -> str:
    r"""Return what remains of `listed` after removing its disjunction of actions.

    Lines, quantifiers (`\E h \in Hosts :`) and conjuncts (`/\ TurnsKept`) that also occur in `copy` are removed too.
    """
    steps = "|".join(name for name, each in module.definitions.items() if each.actors or name.endswith("Next"))
    lines = copy.replace(" ", "").splitlines()
    rest = "\n".join(line for line in listed.splitlines() if line.replace(" ", "") not in lines)
    rest = re.sub(r"\\E [^:]*:", lambda found: "" if found[0].replace(" ", "") in "\n".join(lines) else found[0], rest)
    shared = map(re.escape, re.findall(r"/\\ \w+$", copy, re.MULTILINE))
    choices = (r"\\/", rf"\b(?:{steps})\b(?:\([\w, ]*\))?", *shared)
    return " ".join(re.sub("|".join(choices), "", rest).split())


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
    used, waiting, missing = set[str](), [view], dict.fromkeys(module.variables)
    while waiting:
        name = waiting.pop()
        if name in used:
            continue
        used.add(name)
        body = module.definitions[name].body
        for word in re.findall(r"(?<!\.)\b\w+", body):
            missing.pop(word, None)
        waiting += [callee for callee, _, _ in module.find_calls(body)]
        if re.search(r"(?<!\|)->\s*FALSE\b", body):
            yield f"view {view}: {name} hides state unconditionally: -> FALSE"
    if missing:
        yield f"view {view} does not mention {', '.join(missing)}"


def lint_text(text: str, name: str, extended: str = "") -> list[str]:
    """Return a module's ownership errors, prefixed with `name`. `extended` is the text of the modules it extends."""
    if misread := [f"{name}: {fault}" for fault in _lint_layout(f"{text}\n{extended}")]:
        return misread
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
        if re.search(r"'|\bUNCHANGED\b", definition.body):
            faults.append(f"{name}:{definition.line}: action {definition.name} has no @actor")
        waiting += [callee for callee, _, _ in module.find_calls(definition.body)]
    return sorted(found, key=lambda d: d.line)


def _check_action(module: TlaModule, action: Definition) -> Iterator[tuple[int, str]]:
    actors = {actor.owner: actor.parameter for actor in action.actors}
    label = f"action {action.name} of " + " and ".join(actors)
    if set(actors) >= _TOGETHER_REJECTED:
        yield action.line, f"{label}: a server and a host cannot act in one step"
    for parameter in actors.values():
        if parameter is not None and parameter not in action.parameters:
            yield action.line, f"{label}: {parameter} is not a parameter"
    for use in _find_uses(module, action, {}, in_ghost=False, visited=()):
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


def _find_uses(
    module: TlaModule, definition: Definition, binding: Mapping[str, str], *, in_ghost: bool, visited: tuple[str, ...]
) -> Iterator[Use]:
    """Yield every variable use in a definition and its callees, substituting arguments for parameters."""
    suffix = f" of {definition.name}" if visited else ""  # distinguishes a helper's bound names from the action's
    for start, text, ghost in _split_ghost_assignments(module, definition.body):
        hidden = in_ghost or ghost
        for mention in module.find_mentions(text):
            index = mention.index
            yield Use(
                variable=mention.variable,
                line=definition.line_of(start + mention.offset),
                index=None if index is None else binding.get(index, index + suffix),
                written=mention.written,
                in_ghost_assignment=hidden,
                definition=definition.name,
            )
        for callee, arguments, _ in module.find_calls(text):
            if callee in visited:
                continue
            target = module.definitions[callee]
            bound = {p: binding.get(a, a + suffix) for p, a in zip(target.parameters, arguments, strict=False)}
            yield from _find_uses(module, target, bound, in_ghost=hidden, visited=(*visited, callee))


def _split_ghost_assignments(module: TlaModule, body: str) -> Iterator[tuple[int, str, bool]]:
    """Split a body into (offset, text, is the right-hand side of a ghost assignment) pieces."""
    position = 0
    for match in re.finditer(r"\b(\w+)'\s*(?:=|\\in\b)", body):
        if match.start() < position or module.owners.get(match[1]) != GHOST:
            continue
        end = _end_of_conjunct(body, match.start())
        yield position, body[position : match.end()], False
        yield match.end(), body[match.end() : end], True
        position = end
    yield position, body[position:], False


def _end_of_conjunct(body: str, start: int) -> int:
    """Return the end offset of the conjunct at `start`.

    It ends at the next line that is not indented past its bullet, or at a conjunction or closing bracket at its level.
    """
    line_start = body.rfind("\n", 0, start) + 1
    bullet = max(body.rfind("/\\", line_start, start), body.rfind("\\/", line_start, start))
    column = (bullet if bullet >= 0 else start) - line_start
    depth = 0
    position = start
    while position < len(body):
        if body[position] == "\n":
            indent = re.compile(r"\n+( *)(\S*)").match(body, position)
            if indent and len(indent[1]) <= column and depth == 0 and indent[2]:
                return position
        elif body[position] in "([{":
            depth += 1
        elif body[position] in ")]}":
            if depth == 0:
                return position
            depth -= 1
        elif body.startswith("/\\", position) and depth == 0 and "\n" not in body[start:position]:
            return position
        position += 1
    return len(body)


if __name__ == "__main__":  # for tla/check
    checked, configuration, modules = (Path(argument).resolve() for argument in sys.argv[1:])
    try:
        reject(lint_model(checked, parse_cfg(read_text(configuration)), modules))
    except TlaError as error:
        sys.exit(f"\nTLC found no error, but this run does not count:\nerror: {error}")
