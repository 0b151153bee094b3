"""Run mutmut on one module of callboard, and print the mutants that the tests did not kill.

MODULE is a dotted name or a path, such as core.dapr.ring. TESTS are files or directories; the default is the
directory of the module's layer, such as tests/core, without its slow tests.
"""

import json
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import click

REPOSITORY = Path(__file__).resolve().parents[2]
WORKSPACE = REPOSITORY / ".build" / "mutants"
MUTMUT = str(Path(sys.executable).with_name("mutmut"))
HYPOTHESIS = ("--hypothesis-seed=0", "--hypothesis-profile=no-shrinking")
MARKERS = "not (live or control or process)"  # a subprocess would import the original code


def prepare_workspace(source: str, tests: Sequence[str], markers: str) -> None:
    """Link the project into a new workspace, with impl as src: mutmut derives module names from that layout."""
    shutil.rmtree(WORKSPACE, ignore_errors=True)
    WORKSPACE.mkdir(parents=True)
    directories = ["harness", "impl", "spec", "tests", "tla"]
    for name in directories:
        (WORKSPACE / name).symlink_to(REPOSITORY / name)
    module = shutil.copytree(REPOSITORY / "impl" / "callboard", WORKSPACE / "src" / "callboard") / source
    # mutmut skips decorated methods, and this decorator matters only to type checkers.
    module.write_text(module.read_text(encoding="utf-8").replace("    @override\n", ""), encoding="utf-8")
    settings = {
        "source_paths": ["src/callboard"],
        "only_mutate": [f"src/callboard/{source}"],
        "also_copy": directories,
        "pytest_add_cli_args": ["-o", "pythonpath=src .", *HYPOTHESIS, "-m", markers],
        "pytest_add_cli_args_test_selection": tests,
    }
    section = "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
    project = (REPOSITORY / "pyproject.toml").read_text(encoding="utf-8")
    (WORKSPACE / "pyproject.toml").write_text(f"{project}\n[tool.mutmut]\n{section}", encoding="utf-8")


@click.command(help=__doc__)
@click.argument("module")
@click.argument("tests", nargs=-1)
def main(module: str, tests: Sequence[str]) -> None:
    """Mutate one module. Surviving mutants are reported, and are not an error."""
    name = module.removesuffix(".py").replace(".", "/").removeprefix("impl/").removeprefix("callboard/")
    if not (REPOSITORY / "impl" / "callboard" / f"{name}.py").is_file():
        raise click.UsageError(f"MODULE {module!r} is not a module of callboard; try core.dapr.ring")
    markers = MARKERS if tests else f"{MARKERS} and not slow"
    tests = tests or [f"tests/{name.partition('/')[0]}"]
    if missing := [each for each in tests if not (REPOSITORY / each).exists()]:
        raise click.UsageError(f"TESTS: {missing[0]!r} does not exist")
    prepare_workspace(f"{name}.py", tests, markers)
    if code := subprocess.call([MUTMUT, "run"], cwd=WORKSPACE):
        sys.exit(code)
    results = subprocess.check_output([MUTMUT, "results", "--all=true"], cwd=WORKSPACE, text=True)
    statuses = dict(line.strip().split(": ", 1) for line in results.splitlines() if ": " in line)
    for mutant, status in statuses.items():
        if status != "killed":
            click.echo(f"{status}: {mutant}")
    counts = Counter(statuses.values())
    click.echo(f"{counts.total()} mutants: {', '.join(f'{count} {status}' for status, count in counts.items())}")
    if not counts["survived"]:
        click.echo("No survivors is suspicious: a test that depends on order kills every mutant.")
    click.echo("To see one: cd .build/mutants && ../../.venv/bin/mutmut show NAME")


if __name__ == "__main__":
    main()
