"""The timing flags that `callboard serve` and `callboard namespace create` share."""

import click

from callboard.cli.types import Decorator, DurationMs, stack_decorators
from callboard.core.durations import format_duration_ms
from callboard.core.state.slot_records import HandoffSettings

TIMES = {
    "lease": "How long a host may serve after its last renewal.",
    "drain": "How long running turns may continue before an expiring lease cancels them.",
    "margin": "How long cancelled turns have to exit. Drain and margin form the last part of the lease.",
    "tick": "How long the leader batches renewals before replying.",
    "failure-timeout": "How long a host may be silent before the leader removes it.",
}
"""Help text for each timing flag. --lease sets `HandoffSettings.lease_ms`, and so on."""


def make_time_flags(defaults: HandoffSettings | None = None) -> Decorator:
    """Build one flag per entry of `TIMES`. Without `defaults`, an omitted flag is 0."""
    flags = []
    for name, text in TIMES.items():
        field = f"{name.replace('-', '_')}_ms"
        default = 0 if defaults is None else format_duration_ms(getattr(defaults, field))
        shown = defaults is not None
        help_text = f"{text} Only for new namespaces." if shown else text
        flags.append(
            click.option(
                f"--{name}", field, type=DurationMs("1ms"), default=default, show_default=shown, help=help_text
            )
        )
    return stack_decorators(*flags)
