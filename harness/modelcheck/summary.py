"""Adds to the summary of a counterexample in `tla/check`, which must also work without Python.

Usage: python -m harness.modelcheck.summary MODULE CONFIGURATION LIBRARY < OUTPUT
"""

import re
import sys
from pathlib import Path

from harness.modelcheck.arguments import add_arguments
from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.lemmas import find_lemmas
from harness.modelcheck.messages import TraceState, parse_variables
from harness.modelcheck.tools import read_text

_STATE = re.compile(r"^State (\d+): <(\w+)(.*)>\n((?:.+\n)*)", re.MULTILINE)
_VIOLATED = re.compile(r"^Error: (?:Invariant|Action property) (\w+) is violated", re.MULTILINE)


def complete_output(output: str, module: Path, configuration: Path, library: Path) -> str:
    """Return TLC's output with the arguments of each step, and a line `Note:` if it has violated a lemma."""
    trace = [
        TraceState(int(number), action, parse_variables(body)) for number, action, _, body in _STATE.findall(output)
    ]
    actions = {
        each.number: each.action for each in add_arguments(trace, module, parse_cfg(read_text(configuration)), library)
    }
    output = _STATE.sub(
        lambda found: found[0] if found[3][:1] == "(" else f"State {found[1]}: <{actions[int(found[1])]}{found[3]}>\n",
        output,
    )
    if (violated := _VIOLATED.search(output)) and (lemma := find_lemmas(module, library).get(violated[1])):
        output += f"\nNote: {lemma.explain()}\n"
    return output


if __name__ == "__main__":
    sys.stdout.write(complete_output(sys.stdin.read(), *(Path(argument).resolve() for argument in sys.argv[1:])))
