"""Print the table of properties and their checks, from spec/properties.toml."""

import re
import tomllib
from collections.abc import Iterable
from pathlib import Path

import click
from attrs import frozen

from harness.faults.verdicts import MEANING
from harness.modelcheck.manifest import Suite, load_suite
from harness.seeded_bugs import BUGS
from harness.tools.documents import format_markdown_table, write_section

ROOT = Path(__file__).resolve().parents[1]
README = ROOT / "spec" / "README.md"
BEGIN, END = "<!-- properties: made by python -m spec.catalogue --write -->", "<!-- end of properties -->"
COLUMNS = {"config": "TLC configuration", "test": "test", "checker": "live checker", "bug": "seeded bug"}
NONE = "none: "


@frozen
class Property:
    """An entry of properties.toml, which describes the fields."""

    name: str
    statement: str
    config: str
    test: str
    checker: str
    bug: str


def load_properties() -> list[Property]:
    """Return the entries of properties.toml in file order."""
    text = README.with_name("properties.toml").read_text(encoding="utf-8")
    return [Property(**entry) for entry in tomllib.loads(text)["property"]]


def _locate(entry: Property, field: str, suite: Suite) -> Path | None:
    """Return the file that defines a check, or None if it does not exist or is registered for other properties."""
    match field:
        case "config":
            configs = (each for each in suite.configs if entry.name in each.properties and not each.violates)
            return next((each.source for each in configs if each.name == entry.config), None)
        case "test":
            path = ROOT / entry.test.partition("::")[0]  # test_catalogue.py has pytest resolve the rest
            return path if path.is_file() else None
        case "checker":
            return ROOT / "harness" / "faults" / "verdicts.py" if entry.checker in MEANING else None
        case _:
            bug = BUGS.get(entry.bug)
            return bug.file if bug and entry.name in bug.properties else None


def render_table(properties: Iterable[Property]) -> str:
    """Return the table as Markdown, with a numbered note for each missing check.

    Raises:
        ValueError: A property names a check that does not exist, or is not one of that property.
    """
    suite, notes, rows = load_suite(ROOT / "tla"), dict[str, int](), []
    for entry in properties:
        row = [f"`{entry.name}`", entry.statement]
        for field, heading in COLUMNS.items():
            value = getattr(entry, field)
            if reason := re.fullmatch(f"{NONE}(.+)", value):
                row.append(f"none ({notes.setdefault(reason[1], len(notes) + 1)})")
            elif path := _locate(entry, field, suite):
                row.append(f"[`{value.rpartition('::')[2]}`](../{path.relative_to(ROOT).as_posix()})")
            else:
                raise ValueError(f"{entry.name}: {field} {value!r} is not a {heading} of this property")
        rows.append(row)
    table = format_markdown_table(("property", "in one sentence", *COLUMNS.values()), rows)
    return "\n".join([table, "", *(f"{number}. {note}" for note, number in notes.items())])


@click.command(help=__doc__)
@click.option("--write", is_flag=True, help="Update spec/README.md instead.")
def main(*, write: bool) -> None:
    """Print or write the table."""
    try:
        table = render_table(load_properties())
    except (TypeError, ValueError) as error:
        raise click.ClickException(f"spec/properties.toml: {error}") from None
    if write:
        write_section(README, BEGIN, END, table)
    else:
        click.echo(table)


if __name__ == "__main__":
    main()
