"""Run the searches under coverage.py, and list the branches of the code that they did not take.

The list of each area begins with the numeric constants that no search shrinks.

The ARGUMENTS are those of `python -m tests.properties`. Without any, all searches run, as in `make properties`.

\b
Example:
  python -m tests.properties.unreached messages receipts --time 2m
"""

import ast
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from harness.cluster.processes import REPOSITORY
from tests.properties.limits import GROUPS

AREAS = {
    "core": ("core/",),
    "engines": ("consensus/",),
    "transactions": ("host/runtime/transactions/",),
    "messages": ("host/runtime/messages/", "host/stores/rows/messages.py", "host/stores/rows/delayed.py"),
    "reminders": ("host/runtime/reminders/",),
    "receipts": (
        *("host/runtime/transactions/receipt", "host/runtime/turns/keyed_calls.py"),
        *("host/stores/rows/receipts.py", "host/common/idempotency.py"),
    ),
}
"""The code on which the guarantees depend, as prefixes of paths in the package. The longest one that matches counts."""
PACKAGE = "impl/callboard/"
type Report = Mapping[str, Any]
"""What `coverage json` says about one file."""


def find_area(path: str) -> str | None:
    """Return the area of a file, which is named relative to the repository."""
    matches = [(len(each), area) for area in AREAS for each in AREAS[area] if path.startswith(PACKAGE + each)]
    return max(matches)[1] if matches else None


def list_branches(path: str, report: Report) -> Iterator[str]:
    """Yield a line for each function that never ran, and for each branch of the others that was never taken."""
    source = (REPOSITORY / path).read_text(encoding="utf-8").splitlines()
    for name, function in report["functions"].items():
        if function["missing_lines"] and not function["executed_lines"]:
            yield f"{path}:{function['missing_lines'][0]}: {name} never ran"
            continue
        for line, target in function["missing_branches"]:
            if line in function["executed_lines"]:  # otherwise an earlier branch is the cause
                where = f"line {target}" if target > 0 else "the end"
                yield f"{path}:{line}: never goes to {where}: {source[line - 1].strip()}"


def list_fixed_limits(path: str) -> Iterator[str]:
    """Yield a line for each constant of a file that looks like a size or a time, and that no example shrinks."""
    module = path.removeprefix(PACKAGE).removesuffix(".py").replace("/", ".")
    drawn = {name for group in GROUPS for name in group.values}
    for statement in ast.parse((REPOSITORY / path).read_text(encoding="utf-8")).body:
        match statement:
            case ast.Assign([ast.Name(name)], ast.Constant(int() | float()) | ast.BinOp(left=ast.Constant(int()))):
                if f"{module}.{name}" not in drawn:
                    yield f"{path}:{statement.lineno}: never shrunk: {ast.unparse(statement)}"


def format_report(files: Mapping[str, Report]) -> str:
    """Return the unreached branches of each area, followed by the share that the searches have taken."""
    branches, shares = list[str](), list[str]()
    for area in AREAS:
        own = {path: report for path, report in files.items() if find_area(path) == area}
        branches += [f"\n{area}:", *(line for path in own for line in list_fixed_limits(path))]
        branches += (line for path, report in own.items() for line in list_branches(path, report))
        taken, total = (
            sum(each["summary"][key] for each in own.values()) for key in ("covered_branches", "num_branches")
        )
        shares.append(f"  {area:14}{taken:6,} of {total:5,}{taken / max(1, total):6.0%}")
    return "\n".join([*branches, "\nBranches taken:", *shares])


@click.command(help=__doc__, context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def main(arguments: Sequence[str]) -> None:
    """Print the searches' own output on standard error, so that the list can be saved."""
    subprocess.run([REPOSITORY / "harness" / "setup.sh", "coverage"], stdout=sys.stderr, check=True)
    with TemporaryDirectory() as directory:
        environment = os.environ | {"COVERAGE_FILE": f"{directory}/data"}
        report = Path(directory, "report.json")
        for step in (["run", "-m", "tests.properties", *arguments], ["combine", "-q"], ["json", "-q", "-o", report]):
            command = [sys.executable, "-m", "coverage", *step]
            if subprocess.run(command, cwd=REPOSITORY, env=environment, stdout=sys.stderr, check=False).returncode:
                raise click.ClickException("there is no list, because the searches or coverage.py have failed")
        click.echo(format_report(json.loads(report.read_bytes())["files"]))


if __name__ == "__main__":
    main(prog_name="python -m tests.properties.unreached")
