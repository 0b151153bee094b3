"""Checks a model's guarantees without its lemmas, at whose violation TLC would stop too early."""

import re
import textwrap
from pathlib import Path

import attrs

from harness.modelcheck.arguments import add_arguments
from harness.modelcheck.cfgfile import Cfg
from harness.modelcheck.execute import Outcome
from harness.modelcheck.lemmas import find_lemmas
from harness.modelcheck.plan import Task, make_file_task

REPOSITORY = Path(__file__).resolve().parents[2]
LIBRARY = REPOSITORY / "tla"
BUILD = REPOSITORY / ".build" / "modelcheck"
WIDTH = 80
_NO_BREAK = "\N{NO-BREAK SPACE}"


@attrs.frozen
class Model:
    """A module and its configuration, with the constants that are to get another value."""

    name: str
    module: Path
    cfg: Cfg
    changes: tuple[tuple[str, str], ...] = ()

    def __str__(self) -> str:
        changes = ", ".join(_keep_together(f"{name} = {value}") for name, value in self.changes)
        return f"{self.name} with {changes}" if changes else self.name

    @property
    def changed_cfg(self) -> Cfg:
        """The configuration that TLC gets."""
        return self.cfg.override("CONSTANTS " + " ".join(f"{name} = {value}" for name, value in self.changes))

    @property
    def checks_anything(self) -> bool:
        """Whether TLC can find a violation in it."""
        return bool(self.cfg.invariants or self.cfg.properties or self.cfg.deadlock)

    def without_lemmas(self) -> Model:
        """Return the model that checks only the guarantees."""
        lemmas = find_lemmas(self.module, LIBRARY)
        invariants, properties = (
            " ".join(name for name in each if name not in lemmas) for each in (self.cfg.invariants, self.cfg.properties)
        )
        return attrs.evolve(self, cfg=self.cfg.override(f"INVARIANTS {invariants} PROPERTIES {properties}"))

    def make_task(self, timeout_s: float, *, short: bool = False) -> Task:
        """Return the task that checks it. `short` selects Java's options for a run of seconds."""
        task = make_file_task(self.module, self.changed_cfg, LIBRARY)
        label = ".".join([self.name, *dict(self.changes), task.job.label.rpartition("-")[2]])
        return attrs.evolve(task, job=attrs.evolve(task.job, label=label, timeout_s=timeout_s, short=short))

    def describe_steps(self, outcome: Outcome) -> str:
        """Return the actions of a counterexample with their arguments, as one sentence for `wrap`."""
        output = outcome.run.output
        trace = add_arguments(output.trace, self.module, self.changed_cfg, LIBRARY)
        # MC and Live mark a model's bounded version of an action.
        steps = [re.sub(r"^(MC|Live)(?=[A-Z])", "", each.action) for each in trace[1:]] or ["none"]
        return f"Steps: {', '.join(map(_keep_together, [*steps, *filter(None, [output.loop])]))}."


def _keep_together(text: str) -> str:
    return text.replace(" ", _NO_BREAK) if len(text) < WIDTH // 2 else text


def wrap(label: str, text: str) -> str:
    """Return `text` in a column to the right of `label`. No line ends inside a short step or an assignment."""
    lines = textwrap.TextWrapper(WIDTH, label, " " * len(label), break_long_words=False, break_on_hyphens=False)
    return lines.fill(text).replace(_NO_BREAK, " ")
