"""Check the guarantees of each MODEL again, with each of its bounds raised by one in turn.

A MODEL is the name of a config, or a FILE.tla with its FILE.cfg. By default, they are the main models of the modules
that differ from the last commit. Lemmas are left out, because their violation would hide that of a guarantee.

Exits with 1 if a guarantee is violated, and with 2 if a model has an error or no wider one could be checked.
"""

import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Generator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import closing
from math import ceil
from pathlib import Path

import attrs
import click

from harness.modelcheck.cfgfile import Cfg, parse_cfg
from harness.modelcheck.execute import Outcome, available_cores, interrupt_on_termination, run_task
from harness.modelcheck.guarantees import BUILD, LIBRARY, Model, wrap
from harness.modelcheck.lemmas import find_lemmas
from harness.modelcheck.lint import lint_model, reject
from harness.modelcheck.manifest import Suite, load_suite
from harness.modelcheck.modules import read_used_modules, search_path
from harness.modelcheck.tools import TlaError, find_tools, read_text

PROGRESS_INTERVAL_S = 20
GROWTH = 4
"""One more of something rarely takes less than this many times as long, so a shorter run would be wasted."""
_ASSERTION = re.compile(r'argument of Assert.*?"(.*?)"')


def raise_by_one(value: str) -> str | None:
    """Return the next number, or a set of numbers or model values with one more. Other values are no bounds."""
    if value.isdigit():
        return str(int(value) + 1)
    if not re.fullmatch(r"\{\s*\w[\w\s,]*\}", value) or re.search("TRUE|FALSE", value):
        return None
    items = re.findall(r"\w+", value)
    added = str(max(map(int, items)) + 1) if all(map(str.isdigit, items)) else "another"
    return f"{{{', '.join([*items, added])}}}"


def raise_bounds(cfg: Cfg) -> dict[str, str]:
    """Return the next value of each bound: first of those named as maxima, then of sets, and then of other numbers.

    Higher numbers go first, because one more enlarges the model least.
    """
    values = {name: new for name, (sign, old) in cfg.constants.items() if sign == "=" and (new := raise_by_one(old))}
    numbers = {name: int(value) for name, value in values.items() if value.isdigit()}
    names = sorted(values, key=lambda name: ("Max" not in name, name in numbers, -numbers.get(name, 0)))
    return {name: values[name] for name in names}


def follow_advice(model: Model, assertion: str) -> Model | None:
    """Return a model that also changes what a failed ASSUME names after its colon, or None if that is nothing new."""
    advice = assertion.partition(":")[2]
    named = {name: value for name, value in raise_bounds(model.cfg).items() if name in re.findall(r"\w+", advice)}
    changes = dict(model.changes) | named | dict(re.findall(r"Set (\w+) = (TRUE|FALSE)", advice))
    return attrs.evolve(model, changes=tuple(changes.items())) if 0 < len(model.changes) < len(changes) else None


def load_model(name: str, suite: Suite) -> Model:
    """Return a model without its lemmas. Raises TlaError if there is no such model, or if it cannot be widened."""
    if name.endswith((".tla", ".cfg")):
        module, file = (Path(name).resolve().with_suffix(suffix) for suffix in (".tla", ".cfg"))
        for path in (module, file):
            if not path.is_file():
                raise TlaError(f"there is no file {path}")
        model = Model(module.stem, module, parse_cfg(read_text(file)))
    else:
        names = {each.name for each in suite.configs}
        if not {name, f"MC{name}"} & names:
            raise TlaError(f"there is no model {name}. For the main ones, run: tla/check list")
        config = suite.config(name if name in names else f"MC{name}")
        if config.violates or config.simulate:
            reason = "fails on purpose" if config.violates else "is sampled"
            raise TlaError(f"{name} {reason}: widen an exhaustive model")
        model = Model(config.name, config.file.with_suffix(".tla"), config.read())
    reject(lint_model(model.module, model.cfg, LIBRARY))
    model = model.without_lemmas()
    if not model.checks_anything:
        raise TlaError(f"{name} checks only lemmas: widen a model that checks a guarantee")
    return model


def list_unchecked(model: Model, suite: Suite) -> dict[str, str]:
    """Return the guarantees that only other configs of the model's module check, each with the smallest of those."""
    checked = {*model.cfg.invariants, *model.cfg.properties, *find_lemmas(model.module, LIBRARY)}
    unchecked: dict[str, str] = {}
    for config in sorted(suite.configs, key=lambda each: each.generated or 0):
        if config.file.with_suffix(".tla") == model.module and not (config.violates or config.simulate):
            for name in config.properties:
                if name not in checked:
                    unchecked.setdefault(name, config.name)
    return unchecked


def list_changed_files() -> set[Path]:
    """Return the files of the specification that differ from the last commit, or are not in it."""
    commands = (
        ["git", "ls-files", "--others", "--exclude-standard"],
        ["git", "diff", "--name-only", "--relative", "HEAD"],
    )
    done = (subprocess.run(each, cwd=LIBRARY, capture_output=True, text=True, check=False) for each in commands)
    return {LIBRARY / line for each in done for line in each.stdout.splitlines()}


def list_affected_models(suite: Suite, changed: set[Path]) -> list[str]:
    """Return the main models that use a changed file and check a guarantee.

    Those whose own module has changed come first, and then the smallest.

    Raises:
        TlaError: There is none.
    """
    names = []
    for config in sorted(
        suite.configs, key=lambda each: (each.file.with_suffix(".tla") not in changed, each.generated or 0)
    ):
        if config.name == config.module and not (config.violates or config.simulate):
            module = config.file.with_suffix(".tla")
            used = [config.file, *read_used_modules(module, *search_path(module, LIBRARY))]
            is_affected = changed & {path.resolve() for path in used}  # directories share modules by symbolic links
            if is_affected and Model(config.name, module, config.read()).without_lemmas().checks_anything:
                names.append(config.name)
    if not names:
        raise TlaError("no model differs from the last commit. Name one, as in: tla/check --widen MCLeases")
    return names


def _rank(model: Model) -> int:
    """Order the models: as they are, then with a higher maximum, which allows new orders of events, then the rest."""
    return 0 if not model.changes else 1 if "Max" in model.changes[0][0] else 2


@attrs.define
class Schedule:
    """Divides the time among the models, and gives what they leave to those that needed more.

    Attributes:
        waiting: The models that have not started, or will start again.
        jobs: How many run at a time.
        spent_s: The duration of each model's latest run.
        unfinished: The models whose latest run has timed out.
    """

    waiting: list[Model]
    jobs: int
    spent_s: dict[Model, float] = attrs.Factory(dict)
    unfinished: list[Model] = attrs.Factory(list)

    def take(self, left_s: float) -> tuple[Model, float] | None:
        """Return the next model and its time limit, or None if no run is worth starting."""
        if self.waiting and left_s > 0:
            self.waiting.sort(key=_rank)
            ranks = [_rank(each) for each in self.waiting]
            model = self.waiting.pop(0)
            # Each model of this rank gets a share of the time, and all later ranks together get one.
            shares = ceil(ranks.count(ranks[0]) / self.jobs) + (ranks[-1] > ranks[0])
            least_s = GROWTH * self.spent_s.get(attrs.evolve(model, changes=()), 0)
            return model, min(left_s, max(least_s, left_s / shares))
        for model in self.unfinished:
            if left_s > 2 * self.spent_s[model]:
                self.unfinished.remove(model)
                return model, left_s
        return None


def widen(schedule: Schedule, end_s: float, build: Path) -> Generator[tuple[Model, Outcome]]:
    """Yield each run that ends before `end_s` on the monotonic clock. Closing the generator stops the others."""
    tools, stop = find_tools(), threading.Event()
    running: dict[Future[Outcome], Model] = {}
    with ThreadPoolExecutor(schedule.jobs) as pool:
        try:
            while True:
                while len(running) < schedule.jobs and (taken := schedule.take(end_s - time.monotonic())):
                    model, limit_s = taken
                    running[pool.submit(run_task, model.make_task(limit_s), tools, build, stop)] = model
                if not running:
                    return
                ended = wait(running, PROGRESS_INTERVAL_S, FIRST_COMPLETED).done
                if not ended:
                    _say("running", f"{'; '.join(map(str, running.values()))} ({end_s - time.monotonic():.0f} s left)")
                for future in ended:
                    model, outcome = running.pop(future), future.result()
                    schedule.spent_s[model] = outcome.run.seconds
                    if not outcome.verdict.finished:
                        schedule.unfinished.append(model)
                    elif advised := follow_advice(model, _find_assertion(outcome)):
                        schedule.waiting.append(advised)
                    else:
                        yield model, outcome
        finally:
            stop.set()


def _find_assertion(outcome: Outcome) -> str:
    found = _ASSERTION.search(" ".join(outcome.run.output.errors))
    return found[1] if found else ""


def _say(label: str, text: str) -> None:
    click.echo(wrap(f"{label:13}", text))


def _report(model: Model, outcome: Outcome) -> bool:
    """Print the result of a run that has ended.

    Returns:
        Whether it covers its model.

    Raises:
        TlaError: TLC cannot check the model even with its own bounds.
    """
    output, verdict = outcome.run.output, outcome.verdict
    see = f"TLC's output: {os.path.relpath(outcome.run.output_file)}"
    if verdict.violated:
        _say("VIOLATED", f"{model}: {verdict.violated}")
        _say("", model.describe_steps(outcome))
        click.echo(see)
        return False
    if verdict.result == "pass" and output.distinct:
        _say("covered", f"{model}: {output.distinct:,} states")
        return True
    reason = _find_assertion(outcome) or next(iter(output.errors), "") or " ".join(verdict.surprises)
    reason = re.sub(r"^\d+: ", "", reason) or "it has no initial state"
    if not model.changes:
        raise TlaError(f"{model}: {reason} {see}")
    _say("not covered", f"{model}: {reason}")
    return False


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("names", nargs=-1, metavar="[MODEL]...")
@click.option(
    "--minutes", type=click.FloatRange(0, min_open=True), default=5, show_default=True, help="The time limit."
)
@click.option("--jobs", type=click.IntRange(1), default=available_cores, help="Cores to use.  [default: all available]")
@click.option(
    "--build", type=click.Path(path_type=Path), default=BUILD, help="Directory for TLC's output.  [.build/modelcheck]"
)
def main(*, names: Sequence[str], minutes: float, jobs: int, build: Path) -> None:
    """Stop at the first violation."""
    end_s, covered = time.monotonic() + 60 * minutes, 0
    try:
        suite = load_suite(LIBRARY)
        models = [load_model(name, suite) for name in names or list_affected_models(suite, list_changed_files())]
        wider = [attrs.evolve(each, changes=(bound,)) for each in models for bound in raise_bounds(each.cfg).items()]
        listed = ", ".join(map(str, models))
        click.echo(wrap("", f"Raising {len(wider)} bounds of {listed}, for at most {60 * minutes:.0f} s."))
        schedule = Schedule([*models, *wider], jobs)
        with closing(widen(schedule, end_s, build)) as outcomes:
            for model, outcome in outcomes:
                if outcome.verdict.violated:
                    outcomes.close()
                    _report(model, outcome)
                    sys.exit(1)
                covered += _report(model, outcome) and bool(model.changes)
    except (TlaError, OSError) as error:
        click.echo(wrap("error: ", str(error)), err=True)
        sys.exit(2)
    for model in schedule.unfinished:
        _say("not covered", f"{model}: no violation in {schedule.spent_s[model]:.0f} s")
    for model in schedule.waiting:
        _say("not covered", f"{model}: no time left")
    for model in models:
        _say("properties", f"{model}: {', '.join([*model.cfg.invariants, *model.cfg.properties]) or 'deadlock'}")
        if unchecked := list_unchecked(model, suite):
            _say("left out", ", ".join(f"{name} (widen {config})" for name, config in unchecked.items()))
    click.echo(f"\n{'No violation. ' if covered else ''}TLC has covered {covered} of the {len(wider)} higher bounds.")
    if schedule.unfinished or schedule.waiting:
        click.echo("To cover more, run it again with more --minutes. Finished runs are not repeated.")
    sys.exit(0 if covered else 2)


if __name__ == "__main__":
    interrupt_on_termination()
    main(prog_name="tla/check --widen")
