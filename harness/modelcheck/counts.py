"""Writes measured state counts to the manifests, for `--update-counts`."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from harness.modelcheck.execute import Outcome
from harness.modelcheck.manifest import Suite
from harness.modelcheck.tools import TlaError
from harness.modelcheck.verdict import list_stable_counts


def update_counts(suite: Suite, outcomes: Sequence[Outcome]) -> list[str]:
    """Store the counts of exhaustive configs that passed, and return one line per changed config."""
    changed = []
    for outcome in outcomes:
        if outcome.task.category != "config" or outcome.verdict.result != "pass":
            continue
        config = suite.config(outcome.task.name)
        if config.simulate is not None:
            continue
        counts = {name: getattr(outcome.run.output, name) for name in list_stable_counts(outcome.run)}
        known = {name: value for name, value in counts.items() if value is not None}
        if any(getattr(config, name) != value for name, value in known.items()):
            _rewrite(config.source, config.name, known)
            changed.append(f"{config.name}: " + ", ".join(f"{name} = {value}" for name, value in known.items()))
    return changed


def _rewrite(path: Path, name: str, counts: Mapping[str, int]) -> None:
    text = path.read_text(encoding="utf-8")
    named = re.search(rf"""(?m)^[ \t]*name\s*=\s*["']+{re.escape(name)}["']""", text)
    if named is None:
        raise TlaError(f'{path}: cannot write the counts, since no line begins with name = "{name}"')
    start = named.start()
    following = re.compile(r"(?m)^\[").search(text, start)
    end = following.start() if following else len(text)
    entry = text[start:end]
    for field, value in counts.items():
        line = f"{field} = {value}"
        pattern = re.compile(rf"(?m)^[ \t]*{field}[ \t]*=.*$")
        if pattern.search(entry):
            entry = pattern.sub(line, entry)
        else:
            entry = entry.rstrip("\n") + f"\n{line}\n" + entry[len(entry.rstrip("\n")) + 1 :]
    path.write_text(text[:start] + entry + text[end:], encoding="utf-8")
