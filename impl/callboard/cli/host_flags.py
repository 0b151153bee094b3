"""Host-related flags for `callboard serve`."""

from typing import Any

import click

from callboard.cli.timing_flags import TIMES, make_time_flags
from callboard.cli.types import NamedAddresses, stack_decorators
from callboard.core.state.slot_records import SLOT_BITS_DEFAULT, SLOT_BITS_MAX, SLOT_BITS_MIN, HandoffSettings
from callboard.server.settings import HostServiceSettings
from callboard.util.addresses import join_host_port

HOST_FLAGS = stack_decorators(
    make_time_flags(HandoffSettings()),
    click.option(
        "--clock-rate-error-ppm",
        "rate_error_ppm",
        type=click.IntRange(0, 500_000),
        default=HandoffSettings().rate_error_ppm,
        show_default=True,
        help="Maximum clock drift, in parts per million. Only for new namespaces.",
    ),
    click.option(
        "--slot-bits",
        type=click.IntRange(SLOT_BITS_MIN, SLOT_BITS_MAX),
        default=SLOT_BITS_DEFAULT,
        show_default=True,
        help="Use 2^bits slots per actor type in automatically created namespaces.",
    ),
    click.option(
        "--auto-drain/--no-auto-drain",
        default=True,
        show_default=True,
        help="Move actors off hosts that are running but cannot serve. The leader's setting applies.",
    ),
    click.option(
        "--dial",
        type=NamedAddresses(),
        default=(),
        help="Override the advertised gRPC addresses of these replicas (for proxies).",
    ),
)


def build_host_service_settings(flags: dict[str, Any]) -> HostServiceSettings:
    """Return the host service settings for the given flags.

    Raises:
        click.UsageError: The timing flags are inconsistent.
    """
    times = {name: flags[name] for name in (f"{each.replace('-', '_')}_ms" for each in TIMES)}
    handoff = HandoffSettings(**times, rate_error_ppm=flags["rate_error_ppm"])
    problem = handoff.find_problem()
    if problem is not None:
        raise click.UsageError(f"--{', --'.join(TIMES)} are inconsistent: {problem}")
    return HostServiceSettings(
        slot_bits=flags["slot_bits"],
        handoff=handoff,
        auto_drain=flags["auto_drain"],
        replicas=tuple((name, join_host_port(host, port)) for name, host, port in flags["dial"]),
    )
