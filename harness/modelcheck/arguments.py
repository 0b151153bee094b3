"""Finds the arguments of a counterexample's actions, which the pinned TLC does not print.

A generated module replays the states. In each step, it follows the disjunctions and existential quantifiers of the
next-state relation, as TLC does, and prints every call of a definition that holds.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import dropwhile
from pathlib import Path

import attrs

from harness.modelcheck.cfgfile import Cfg
from harness.modelcheck.messages import TraceState
from harness.modelcheck.modules import read_extended_text, read_module, read_used_modules, search_path
from harness.modelcheck.tlamodule import Node, TlaModule, kind_of, operator_of, parse_module, quote, walk
from harness.modelcheck.tlc import Job, run_once
from harness.modelcheck.tools import TlaError

TIMEOUT_S = 60
_CALL = re.compile(r'<<"call", (\d+), "(\w+)", "(.*)">>')


@attrs.define
class _Probes:
    """Definitions that print the calls that hold in a step, each after those that it uses."""

    module: TlaModule
    definitions: dict[str, str] = attrs.Factory(dict)

    def follow(self, node: Node) -> str:
        """Return an expression that is always true, and prints the calls in this part of an action."""
        kind, name = kind_of(node), operator_of(node)
        if kind in {"parentheses", "vertical_item"}:
            return self.follow(node.expression)
        if kind == "quantification" and node.quantifier == "\\E":
            return f"(\\A {quote(node.declarations)} : {self.follow(node.predicate)})"
        if name == "\\/":
            return "(" + " /\\ ".join(map(self.follow, node.arguments)) + ")"
        if name not in self.module.definitions:
            return "TRUE"
        if name not in self.definitions:
            definition = self.module.definitions[name]
            parameters = ", ".join(definition.parameters)
            call = f"{name}({parameters})" if parameters else name
            say = f'PrintT(<<"call", replayed, "{name}", ToString(<<{parameters}>>)>>)'
            self.definitions[name] = f"Probe{call} == {call} => {say} /\\ {self.follow(definition.body)}"
        return f"Probe{quote(node)}"


def _find_next(module: TlaModule, name: str) -> Iterator[Node]:
    """Yield the action `A` of each `[A]_v` in a specification."""
    for node in walk(module.definitions[name].body):
        if kind_of(node) == "subscripted_action" and operator_of(node) == "[":
            yield node.action
        elif operator_of(node) in module.definitions:
            yield from _find_next(module, operator_of(node))


def _write_replay(
    name: str, probes: Sequence[str], probe: str, values: Sequence[str], trace: Sequence[TraceState]
) -> str:
    def assign(state: TraceState, prime: str) -> str:
        pairs = {"replayed": str(state.number), **state.variables}.items()
        return " /\\ ".join(f"{variable}{prime} = ({value})" for variable, value in pairs)

    lines = [
        f"---- MODULE Replay ----\nEXTENDS {name}, Integers, TLC",
        *(f"CONSTANT {each}" for each in values),
        "VARIABLE replayed",
        *probes,
        f"ReplayInit == {assign(trace[0], '')}",
        "ReplayNext ==",
        *(f"  \\/ replayed = {each.number - 1} /\\ {assign(each, "'")} /\\ {probe} = TRUE" for each in trace[1:]),
        "====",
    ]
    return "\n".join(lines)


def _replay(path: Path, cfg: Cfg, library: Path, overlay: dict[str, str], trace: Sequence[TraceState]) -> list[str]:
    """Return what the probes print, or nothing if no action has parameters."""
    directories = search_path(path, library)
    text = read_module(path)
    module = parse_module(text + read_extended_text(text, *directories))
    probes = _Probes(module)
    if cfg.has("NEXT"):
        relation = module.definitions[cfg.names("NEXT")[0]].body
    else:
        relation = next(_find_next(module, cfg.names("SPECIFICATION")[0]))
    probe = f"({probes.follow(relation)})"
    if not any(module.definitions[name].parameters for name in probes.definitions):
        return []
    # A model value has a name in the configuration, but none in the module.
    assigned = " ".join(value for sign, value in cfg.constants.values() if sign == "=")
    names = set(re.findall(r"\b[A-Za-z]\w*", re.sub(r'"[^"]*"', "", assigned)))
    values = sorted(names - cfg.constants.keys() - {"TRUE", "FALSE"})
    constants = Cfg(tuple(each for each in cfg.sections if each[0] == "CONSTANT"))
    settings = f"CONSTANTS {' '.join(f'{each} = {each}' for each in values)} INIT ReplayInit NEXT ReplayNext"
    files = {each.name: source for each, source in read_used_modules(path, *directories).items()} | overlay
    files["Replay.tla"] = _write_replay(path.stem, list(probes.definitions.values()), probe, values, trace)
    text = constants.override(settings).render()
    job = Job("replay", path.parent, "Replay", text, overlay=files, short=True, timeout_s=TIMEOUT_S)
    return run_once(job).output.printed


def add_arguments(
    trace: Sequence[TraceState], module: Path, cfg: Cfg, library: Path, overlay: dict[str, str] | None = None
) -> list[TraceState]:
    """Return a trace whose actions have their arguments, such as `Grant(2, "a")`.

    An action stays as it is if its step cannot be replayed. Where TLC names only a relation of several actions, the one
    that was taken replaces it.

    Args:
        trace: The counterexample.
        module: The module that TLC has checked.
        cfg: Its configuration.
        library: Supplies modules missing from the module's directory.
        overlay: The text of the modules that a mutant has changed, by file name.
    """
    try:
        printed = _replay(module, cfg, library, overlay or {}, trace) if len(trace) > 1 else []
    except TlaError, KeyError, StopIteration, RecursionError:  # the relation has a form that the probes do not follow
        printed = []
    calls = [found.groups() for found in map(_CALL.fullmatch, printed) if found]

    def describe(state: TraceState) -> str:
        own = [
            (name, text[2:-2].replace('\\"', '"')) for number, name, text in calls if int(number) == state.number - 1
        ]
        if any(name == state.action for name, _ in own):
            own = list(dropwhile(lambda call: call[0] != state.action, own))
        return next((f"{name}({text})" for name, text in own if text), state.action)

    return [attrs.evolve(state, action=describe(state)) for state in trace]
