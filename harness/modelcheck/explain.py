"""Renders a counterexample as a table of actions and the state changes that they cause."""

from collections.abc import Iterator, Sequence

import attrs
from rich.console import Console
from rich.table import Table
from rich.text import Text

from harness.modelcheck.messages import Output, TraceState
from harness.modelcheck.values import Record, Value, parse_value, to_tla


def format_key(key: Value) -> str:
    """Format a record field or function argument without quotes."""
    return str(key) if isinstance(key, str) else to_tla(key)


@attrs.frozen
class Change:
    """A changed value at `path`. None means that the value is absent before or after the step."""

    path: str
    before: Value
    after: Value

    def __str__(self) -> str:
        if self.before is None and self.after is not None:
            return f"{self.path} gains {to_tla(self.after)}"
        if self.after is None and self.before is not None:
            return f"{self.path} loses {to_tla(self.before)}"
        return f"{self.path}: {to_tla(self.before)} -> {to_tla(self.after)}"


def find_differences(path: str, before: Value, after: Value) -> Iterator[Change]:
    """Yield the differences between two values, down to individual elements and fields."""
    if before == after:
        return
    if isinstance(before, frozenset) and isinstance(after, frozenset):
        yield from (Change(path, item, None) for item in before - after)
        yield from (Change(path, None, item) for item in after - before)
    elif isinstance(before, Record) and isinstance(after, Record) and before.keys() == after.keys():
        for key, value in before.items():
            yield from find_differences(f"{path}[{format_key(key)}]", value, after[key])
    elif isinstance(before, tuple) and isinstance(after, tuple) and len(before) == len(after):
        for position, (old, new) in enumerate(zip(before, after, strict=True), start=1):
            yield from find_differences(f"{path}[{position}]", old, new)
    elif isinstance(before, tuple) and isinstance(after, tuple) and after[: len(before)] == before:
        yield from (Change(path, None, item) for item in after[len(before) :])
    else:
        yield Change(path, before, after)


@attrs.frozen
class Step:
    """One step of a behavior. `number` identifies the resulting state; state 1 lists every variable as changed."""

    number: int
    action: str
    values: dict[str, Value]
    changes: tuple[Change, ...]


def parse_steps(trace: Sequence[TraceState]) -> list[Step]:
    """Parse a trace and compare each state with the one before."""
    steps: list[Step] = []
    for state in trace:
        values = {name: parse_value(text) for name, text in state.variables.items()}
        before = steps[-1].values if steps else None
        if before is None:
            changes = tuple(Change(name, None, value) for name, value in values.items())
        else:
            changes = tuple(c for name, value in values.items() for c in find_differences(name, before[name], value))
        steps.append(Step(state.number, state.action, values, changes))
    return steps


def print_steps(title: str, output: Output, console: Console) -> None:
    """Print a run's trace as a table, omitting empty variables from the initial state."""
    table = Table("state", "action", "what changed", title=title, title_justify="left", show_lines=True)
    for step in parse_steps(output.trace):
        if step.number == 1:
            lines = [str(c).replace(" gains ", " = ", 1) for c in step.changes if not _is_empty(c.after)]
        else:
            lines = [str(change) for change in step.changes]
        table.add_row(str(step.number), Text(step.action), Text("\n".join(lines) or "(nothing)"))
    console.print(table)
    if output.loop:
        console.print(f"and then: {output.loop}")


def _is_empty(value: Value) -> bool:
    return isinstance(value, (tuple, frozenset, Record)) and not value
