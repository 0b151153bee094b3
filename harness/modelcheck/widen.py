"""Check the guarantees of each MODEL again, with each of its bounds raised by one in turn.

A MODEL is the name of a config, or a FILE.tla with its FILE.cfg. By default, they are the main models of the modules
that differ from the last commit. Lemmas are left out, because their violation would hide that of a guarantee.

Exits with 1 if a guarantee is violated, and with 2 if nothing could be checked.
"""

import re
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from math import ceil
from pathlib import Path

import attrs
import click

from harness.modelcheck.arguments import add_arguments
from harness.modelcheck.cfgfile import Cfg, parse_cfg
from harness.modelcheck.execute import Outcome, available_cores, execute
from harness.modelcheck.lemmas import find_lemmas
from harness.modelcheck.lint import lint_model, reject
from harness.modelcheck.manifest import Suite, load_suite
from harness.modelcheck.modules import read_used_modules, search_path
from harness.modelcheck.plan import Task, make_file_task
from harness.modelcheck.tools import TlaError, find_tools, read_text

REPOSITORY = Path(__file__).resolve().parents[2]
LIBRARY = REPOSITORY / "tla"
WIDTH = 80
_ASSERTION = re.compile(r'argument of Assert.*?"(.*?)"')


@attrs.frozen
class Attempt:
    """A model with some constants raised. With none, it is the model as it is."""

    name: str
    module: Path
    cfg: Cfg
    raised: tuple[str, ...] = ()

    @property
    def changes(self) -> str:
        """The raised constants, as a configuration assigns them."""
        return "  ".join(f"{name} = {raise_by_one(self.cfg.constants[name][1])}" for name in self.raised)

    @property
    def widened(self) -> Cfg:
        """The configuration with the raised constants."""
        return self.cfg.override(f"CONSTANTS {self.changes}")

    @property
    def is_urgent(self) -> bool:
        """Whether it raises only maxima. Those allow new orders of events, so they go first and get more time."""
        return all("Max" in name for name in self.raised)

    def __str__(self) -> str:
        return f"{self.name} with {self.changes}" if self.raised else self.name

    def make_task(self, timeout_s: float) -> Task:
        """Return the task that checks it."""
        task = make_file_task(self.module, self.widened, LIBRARY)
        label = ".".join([self.name, "widened", *self.raised, task.job.label.rpartition("-")[2]])
        return attrs.evolve(task, job=attrs.evolve(task.job, label=label, timeout_s=timeout_s))


def raise_by_one(value: str) -> str | None:
    """Return the next number, or a set of numbers or model values with one more. Other values are no bounds."""
    if value.isdigit():
        return str(int(value) + 1)
    if not re.fullmatch(r"\{\s*\w[\w\s,]*\}", value) or re.search("TRUE|FALSE", value):
        return None
    items = re.findall(r"\w+", value)
    added = str(max(map(int, items)) + 1) if all(map(str.isdigit, items)) else "another"
    return f"{{{', '.join([*items, added])}}}"


def list_bounds(cfg: Cfg) -> list[str]:
    """Return the constants that can be raised: first those named as maxima, then sets, and then other numbers."""
    values = {name: value for name, (sign, value) in cfg.constants.items() if sign == "=" and raise_by_one(value)}
    return sorted(values, key=lambda name: ("Max" not in name, values[name].isdigit()))


def load_model(name: str, suite: Suite) -> Attempt:
    """Return a model without its lemmas. Raises TlaError if there is no such model, or if it cannot be widened."""
    if name.endswith((".tla", ".cfg")):
        module, file = (Path(name).resolve().with_suffix(suffix) for suffix in (".tla", ".cfg"))
        name, cfg = module.stem, parse_cfg(read_text(file))
    else:
        names = {each.name for each in suite.configs}
        config = suite.config(f"MC{name}" if name not in names and f"MC{name}" in names else name)
        if config.violates or config.simulate:
            raise TlaError(
                f"{name} {'fails on purpose' if config.violates else 'is sampled'}: widen an exhaustive model"
            )
        name, module, cfg = config.name, config.file.with_suffix(".tla"), config.read()
    reject(lint_model(module, cfg, LIBRARY))
    lemmas = find_lemmas(module, LIBRARY)
    invariants, properties = (" ".join(n for n in each if n not in lemmas) for each in (cfg.invariants, cfg.properties))
    if not (invariants or properties or cfg.deadlock):
        raise TlaError(f"{name} checks only lemmas: widen a model that checks a guarantee")
    return Attempt(name, module, cfg.override(f"INVARIANTS {invariants} PROPERTIES {properties}"))


def list_changed_models(suite: Suite) -> list[str]:
    """Return the main models that use a file with uncommitted changes. Raises TlaError if there are none."""
    command = (
        ["git", "ls-files", "--others", "--exclude-standard"],
        ["git", "diff", "--name-only", "--relative", "HEAD"],
    )
    listed = (subprocess.run(each, cwd=LIBRARY, capture_output=True, text=True, check=False).stdout for each in command)
    changed = {LIBRARY / line for text in listed for line in text.splitlines()}
    names = []
    for config in suite.configs:
        module = config.file.with_suffix(".tla")
        is_main = config.name == config.module and not (config.violates or config.simulate)
        if is_main and changed & {config.file, *read_used_modules(module, *search_path(module, LIBRARY))}:
            names.append(config.name)
    if not names:
        raise TlaError("no model differs from the last commit. Name one, as in: tla/check --widen MCLeases")
    return names


def widen(models: Sequence[Attempt], seconds: float, jobs: int, build: Path) -> Iterator[tuple[Attempt, Outcome]]:
    """Yield the outcome of each attempt. They share the time, and those that need more get what the others leave."""
    tools, end_s = find_tools(), time.monotonic() + seconds
    raised = [attrs.evolve(model, raised=(name,)) for model in models for name in list_bounds(model.cfg)]
    waiting = [*models, *sorted(raised, key=lambda each: not each.is_urgent)]
    unfinished: dict[Attempt, Outcome] = {}
    while waiting:
        batch, shares = waiting[:jobs], ceil(len(waiting) / jobs)
        del waiting[:jobs]
        if any(each.is_urgent for each in batch):
            shares = min(shares, 3)
        tasks = [each.make_task(max(0, end_s - time.monotonic()) / shares) for each in batch]
        for attempt, outcome in zip(batch, execute(tasks, tools, build, jobs), strict=True):
            is_repeat = unfinished.pop(attempt, None) is not None
            # An ASSUME names the bounds that must grow with this one.
            needed = [
                each
                for each in list_bounds(attempt.cfg)
                if each in re.findall(r"\w+", _find_assertion(outcome).partition(":")[2])
            ]
            if not outcome.verdict.finished and not is_repeat:
                unfinished[attempt] = outcome
            elif len(attempt.raised) == 1 and (others := [each for each in needed if each not in attempt.raised]):
                waiting.append(attrs.evolve(attempt, raised=(*attempt.raised, *others)))
            else:
                yield attempt, outcome
        if not waiting and unfinished:
            longest_s = max(each.run.seconds for each in unfinished.values())
            waiting = list(unfinished)[: jobs * int((end_s - time.monotonic()) / (2 * longest_s + 1))]
    yield from unfinished.items()


def _find_assertion(outcome: Outcome) -> str:
    found = _ASSERTION.search(" ".join(outcome.run.output.errors))
    return found[1] if found else ""


def _say(label: str, text: str) -> None:
    click.echo(
        textwrap.fill(
            text,
            WIDTH,
            initial_indent=f"{label:13}",
            subsequent_indent=" " * 13,
            break_long_words=False,
            break_on_hyphens=False,
        )
    )


def _report_violation(attempt: Attempt, outcome: Outcome) -> None:
    output = outcome.run.output
    _say("VIOLATED", f"{attempt}: {outcome.verdict.violated}")
    steps = [each.action for each in add_arguments(output.trace, attempt.module, attempt.widened, LIBRARY)[1:]]
    _say("", f"Steps: {', '.join([*steps, *filter(None, [output.loop])])}.")
    click.echo(f"TLC's output: {outcome.run.output_file}")


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("names", nargs=-1, metavar="[MODEL]...")
@click.option(
    "--minutes", type=click.FloatRange(0, min_open=True), default=5, show_default=True, help="The time limit."
)
@click.option("--jobs", type=click.IntRange(1), default=available_cores, help="Cores to use.  [default: all available]")
@click.option(
    "--build",
    type=click.Path(path_type=Path),
    default=REPOSITORY / ".build" / "modelcheck",
    help="Directory for TLC's output.  [.build/modelcheck]",
)
def main(*, names: Sequence[str], minutes: float, jobs: int, build: Path) -> None:
    """Stop at the first violation."""
    covered = total = 0
    try:
        suite = load_suite(LIBRARY)
        models = [load_model(name, suite) for name in names or list_changed_models(suite)]
        for attempt, outcome in widen(models, 60 * minutes, jobs, build):
            run, verdict = outcome.run, outcome.verdict
            total += 1
            if verdict.violated:
                _report_violation(attempt, outcome)
                sys.exit(1)
            elif verdict.result == "pass" and run.output.distinct:
                covered += 1
                _say("covered", f"{attempt}: {run.output.distinct:,} states")
            elif not verdict.finished:
                _say("not covered", f"{attempt}: no violation in {run.seconds:.0f} s. Allow more --minutes.")
            else:
                reason = _find_assertion(outcome) or " ".join(verdict.surprises) or "it has no initial state"
                _say("not covered", f"{attempt}: {reason}")
    except (TlaError, OSError) as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(2)
    click.echo(f"\nNo guarantee was violated. TLC has covered {covered} of these {total} models.")
    sys.exit(0 if covered else 2)


if __name__ == "__main__":
    main(prog_name="tla/check --widen")
