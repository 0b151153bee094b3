"""Reads the state graph of a small model from TLC's `-dump dot,actionlabels` output."""

import re
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import attrs

from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.messages import parse_variables
from harness.modelcheck.tlc import Job, find_violated, run_once
from harness.modelcheck.tools import TlaError
from harness.modelcheck.values import State, parse_value

# A current TLC adds a tooltip to each state, and arguments to each action.
_NODE = re.compile(r'^(-?\d+) \[label="(.*?)"(?:,tooltip=".*")?(,style = filled)?\];?$')
_EDGE = re.compile(r'^(-?\d+) -> (-?\d+) \[label="(\w*)["(]')


@attrs.frozen(slots=False)
class Edge:
    """A transition. `source` and `target` are indexes into `Graph.states`."""

    source: int
    action: str
    target: int


@attrs.frozen(slots=False)
class Graph:
    """A state graph. States are in dump order, and `initial` indexes the initial ones."""

    states: Sequence[State]
    edges: Sequence[Edge]
    initial: Sequence[int]

    @cached_property
    def leaving(self) -> Sequence[Sequence[Edge]]:
        """The outgoing edges of each state."""
        found: list[list[Edge]] = [[] for _ in self.states]
        for edge in self.edges:
            found[edge.source].append(edge)
        return found


def build_state_graph(job: Job, specified_name: Callable[[str], str] = str) -> Graph:
    """Return a model's full state graph, computed by TLC. See `read_graph` for `specified_name`.

    Raises:
        TlaError: TLC did not finish, or the graph would be incomplete.
    """
    cfg = parse_cfg(job.cfg_text)
    for keyword in ("SYMMETRY", "VIEW"):
        if cfg.has(keyword):
            raise TlaError(f"{job.label}: {keyword} leaves states out of the graph")
    with TemporaryDirectory(prefix="callboard-graph-") as directory:
        dump = Path(directory) / "graph.dot"
        done = run_once(attrs.evolve(job, dump=dump, deadlock=False))
        if name := find_violated(done, cfg):
            raise TlaError(f"{job.label}: {name} is violated, so the state graph is incomplete")
        return read_graph(dump, specified_name)


def read_graph(path: Path, specified_name: Callable[[str], str]) -> Graph:
    """Return the graph in a dump file, with action names translated by `specified_name`.

    Raises:
        TlaError: An edge has no action name, or there is no initial state.
    """
    positions: dict[str, int] = {}
    states: list[State] = []
    initial: list[int] = []
    edges: dict[tuple[str, str, str], None] = {}
    known: dict[str, Any] = {}
    with path.open(encoding="utf-8") as lines:
        for line in lines:
            if edge := _EDGE.match(line):
                action = specified_name(edge[3])
                if not action or action == "Next":
                    raise TlaError(f"{path.name}: a step has no action name: {line[:120].strip()}")
                edges[edge[1], action, edge[2]] = None
            elif (node := _NODE.match(line)) and node[1] not in positions:
                positions[node[1]] = len(states)
                states.append(_parse_state(node[2], known))
                if node[3]:
                    initial.append(positions[node[1]])
    if not initial:
        raise TlaError(f"{path.name}: there is no initial state")
    steps = [Edge(positions[source], action, positions[target]) for source, action, target in edges]
    return Graph(states, steps, initial)


def _parse_state(label: str, known: dict[str, Any]) -> State:
    """Parse a node label into variables, sharing equal values through `known`."""
    text = label.replace("\\n", "\n").replace('\\"', '"').replace("\\\\", "\\")
    state = {}
    for name, value in parse_variables(text).items():
        if value not in known:
            known[value] = parse_value(value)
        state[name] = known[value]
    return state
