"""The command line: ``python -m harness.modelcheck``."""

import os
import re
import sys
from pathlib import Path

import attrs
import click
from rich.console import Console
from rich.progress import Progress

from harness.modelcheck.arguments import add_arguments
from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.counts import update_counts
from harness.modelcheck.execute import Outcome, available_cores, execute
from harness.modelcheck.explain import print_steps
from harness.modelcheck.lemmas import find_lemmas
from harness.modelcheck.lint import lint_model, lint_suite, reject, require_clean
from harness.modelcheck.manifest import TIERS, load_suite
from harness.modelcheck.plan import make_file_task, plan, select_share
from harness.modelcheck.report import as_json, format_result, print_table
from harness.modelcheck.tools import TlaError, Tools, find_tools, read_text

_VIOLATION_HINTS = {
    "Deadlock": "No action is enabled in the last state. If the model may end there, set CHECK_DEADLOCK FALSE.",
    "(temporal)": "violated: a temporal property. TLC does not say which: check one PROPERTY at a time.",
}
_FILE_WIDTH = 180
REPOSITORY = Path(__file__).resolve().parents[2]


def _parse_share(_context: click.Context, _option: click.Parameter, text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise click.BadParameter(f"{text!r} is not a share, such as 3/8")
    return int(found[1]), int(found[2])


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--tier", type=click.Choice([*TIERS, "all"]), default="quick", show_default=True)
@click.option("--only", metavar="GLOB", multiple=True, help="Select runs by name, module or Module/name; repeatable.")
@click.option("--module", "modules", multiple=True, help="Read only this protocol module's manifest; repeatable.")
@click.option(
    "--share",
    metavar="K/N",
    default="1/1",
    callback=_parse_share,
    help="Divide the mutants and the other runs that must fail into N shares, and run only the Kth.",
)
@click.option("--jobs", type=click.IntRange(min=1), help="Cores to use.  [default: all available]")
@click.option("-o", "--output", type=click.Choice(["table", "json"]), default="table", show_default=True)
@click.option("--update-counts", "update", is_flag=True, help="Write the measured state counts to the manifest.")
@click.option(
    "--spec",
    type=click.Path(path_type=Path, file_okay=False),
    default=REPOSITORY / "tla",
    help="Directory of the specification.",
)
@click.option("--explain", metavar="NAME", help="Run one config, mutant or FILE.tla and print its counterexample.")
@click.option("--cfg", "printed", metavar="NAME", help="Print the configuration that TLC gets for one config.")
@click.option("--build", type=click.Path(path_type=Path), help="Directory for TLC's output.  [.build/modelcheck]")
def main(
    *,
    tier: str,
    only: tuple[str, ...],
    modules: tuple[str, ...],
    share: tuple[int, int],
    jobs: int | None,
    output: str,
    update: bool,
    spec: Path,
    explain: str | None,
    printed: str | None,
    build: Path | None,
) -> None:
    """Run TLC on tla/ and compare each result with the manifest.

    Exits with 1 on an unexpected result, a mutant that no longer applies, or a timeout, and with 2 on a setup error.
    """
    console = make_console(stderr=output != "table")
    try:
        if printed is not None:
            click.echo(load_suite(spec.resolve(), modules).config(printed).read().render_file(), nl=False)
            return
        tools = find_tools()
        for note in tools.notes:
            console.print(f"note: {note}", markup=False)
        directory = build or REPOSITORY / ".build" / "modelcheck"
        if explain is not None:
            explain_one(explain, spec.resolve(), modules, tools=tools, build=directory, console=console)
            return
        suite = load_suite(spec.resolve(), modules)
        require_clean(suite)
        tiers = frozenset(TIERS) if tier == "all" else frozenset([tier])
        stale: list[str] = []
        tasks = select_share(plan(suite, tiers=tiers, only=only, stale=stale), *share)
        with Progress(console=console, transient=True, disable=not console.is_terminal) as progress:
            bar = progress.add_task("runs", total=len(tasks))

            def ended(outcome: Outcome) -> None:
                progress.advance(bar)
                if not outcome.run.repeated:
                    line = f"{format_result(outcome)}: {outcome.task.module} {outcome.task.name}"
                    console.print(f"{line} [{outcome.run.seconds:.1f} s]", highlight=False, markup=False)

            outcomes = execute(tasks, tools, directory, jobs or available_cores(), ended)
        if update:
            for line in update_counts(suite, outcomes):
                console.print(f"updated {line}", markup=False)
            tasks = select_share(plan(load_suite(suite.directory, modules), tiers=tiers, only=only, stale=[]), *share)
            runs = {outcome.task.job.label: outcome.run for outcome in outcomes}
            outcomes = [Outcome(task, run := runs[task.job.label], task.check(run)) for task in tasks]
    except (TlaError, OSError) as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(2)
    except KeyboardInterrupt:
        click.echo("interrupted", err=True)
        sys.exit(130)
    document = as_json(outcomes, tools.notes, stale)
    directory.mkdir(parents=True, exist_ok=True)  # a share may have no runs
    (directory / "results.json").write_text(document, encoding="utf-8")
    if output == "json":
        click.echo(document)
    else:
        print_table(outcomes, console)
    for line in stale:
        console.print(f"NOT RUN {line}", highlight=False, markup=False)
    sys.exit(0 if not stale and all(o.verdict.ok for o in outcomes) else 1)


def make_console(*, stderr: bool) -> Console:
    """Return a console, widened for redirected output unless COLUMNS is set."""
    console = Console(stderr=stderr)
    has_width = console.is_terminal or "COLUMNS" in os.environ
    return console if has_width else Console(stderr=stderr, width=_FILE_WIDTH)


def explain_one(
    name: str, spec: Path, modules: tuple[str, ...], *, tools: Tools, build: Path, console: Console
) -> None:
    """Run one config, mutant or file, and print its counterexample.

    Raises:
        TlaError: The name is unknown or ambiguous, or there is no counterexample.
    """
    if name.endswith((".tla", ".cfg")):
        module, config = (Path(name).resolve().with_suffix(suffix) for suffix in (".tla", ".cfg"))
        for path in (module, config):
            if not path.is_file():
                raise TlaError(f"--explain {name}: there is no file {path}")
        cfg = parse_cfg(read_text(config))
        tasks, faults = [make_file_task(module, cfg, spec)], lint_model(module, cfg, spec)
    else:
        suite = load_suite(spec, modules)
        tasks, faults = plan(suite, tiers=frozenset(TIERS), only=[name], stale=[]), lint_suite(suite)
        tasks = [task for task in tasks if task.name == name] or tasks  # a config may have the name of its module
    if len(tasks) > 1:
        raise TlaError(f"--explain {name} is ambiguous: {', '.join(f'{t.module}/{t.name}' for t in tasks)}")
    (outcome,) = execute(tasks, tools, build, available_cores())
    output, violated, see = outcome.run.output, outcome.verdict.violated, f"(see {outcome.run.output_file})"
    if "!! WARNING: Either the PlusCal" in read_text(outcome.run.output_file):
        raise TlaError(f"the PlusCal algorithm of {name} differs from its translation: run pcal.trans again {see}")
    job = outcome.task.job
    root = job.directory / f"{job.module}.tla"
    if output.trace:
        trace = add_arguments(output.trace, root, parse_cfg(job.cfg_text), spec, dict(job.overlay))
        result = "has a deadlock" if violated == "Deadlock" else f"violates {violated}" if violated else "stops TLC"
        print_steps(f"{outcome.task.module}: {outcome.task.name} {result}", attrs.evolve(output, trace=trace), console)
    if output.trace and violated:
        console.print(_VIOLATION_HINTS.get(violated, f"violated: {violated}"), markup=False)
        if lemma := find_lemmas(root, spec).get(violated):
            console.print(lemma.explain(), markup=False)
        return
    surprises = "; ".join(outcome.verdict.surprises)
    if outcome.verdict.result == "pass":
        reject(faults)  # a lint error can hide a counterexample, but cannot invalidate one
        why = "the model has no initial state" if output.distinct == 0 else surprises or "no property is violated"
        raise TlaError(f"TLC found no counterexample in {name}: {why} {see}")
    if not output.trace and any("argument of Assert" in error for error in output.errors):
        see += "\nThis TLC prints no states for a failed Assert: make its condition an INVARIANT."
    if "configuration file at line" in surprises:
        see += "\nThis line number refers to a rewritten configuration; run tla/check for the original."
    raise TlaError(f"{name} could not be explained: {surprises or outcome.verdict.result} {see}")
