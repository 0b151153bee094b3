"""Dapr-related flags for `callboard serve`, most of which mirror Dapr's placement service."""

import os
from typing import Any

import click
import structlog

from callboard.cli.types import Decorator, DurationMs, HostPort, stack_decorators
from callboard.core.durations import format_duration_ms
from callboard.server.dapr.sentry import find_token_file
from callboard.server.settings import SentrySettings, SidecarSettings
from callboard.util.typos import read_variable

log = structlog.get_logger(__name__)

DEFAULTS = SidecarSettings()


def _make_duration_option(name: str, *, default_ms: int, text: str, minimum: str = "0", maximum: str) -> Decorator:
    """Build a duration flag whose value is converted to milliseconds."""
    kind = DurationMs(minimum, maximum)
    return click.option(name, default=format_duration_ms(default_ms), type=kind, help=text, show_default=True)


SIDECAR_FLAGS = stack_decorators(
    click.option(
        "--replicationFactor",
        "--replication-factor",
        "replication_factor",
        default=DEFAULTS.replication_factor,
        show_default=True,
        type=click.IntRange(1, 10_000),
        help="Virtual nodes per host on the sidecars' rings.",
    ),
    _make_duration_option(
        "--disseminate-timeout",
        default_ms=DEFAULTS.round_timeout_ms,
        text="How long a dissemination round waits before disconnecting unresponsive sidecars.",
        minimum="100ms",
        maximum="10m",
    ),
    _make_duration_option(
        "--disseminate-coalesce-window",
        default_ms=DEFAULTS.coalesce_ms,
        text="How long to batch changes after a round.",
        maximum="1m",
    ),
    _make_duration_option(
        "--member-grace-period",
        default_ms=DEFAULTS.member_grace_ms,
        text="How long sidecars have to reconnect after a leader change. Ends early if none reconnects for a "
        "tenth of this period.",
        maximum="1h",
    ),
    click.option("--max-api-level", default=10, type=int, hidden=True),
    click.option("--min-api-level", default=0, type=int, hidden=True),
)

SENTRY_FLAGS = stack_decorators(
    click.option(
        "--sentry-address",
        type=HostPort(),
        help="Address of Dapr Sentry, which issues this replica's certificate unless --tls-cert-file is set.",
    ),
    click.option(
        "--trust-domain",
        default="localhost",
        show_default=True,
        help="Trust domain of Dapr's control plane, for --sentry-address.",
    ),
    click.option(
        "--mode",
        type=click.Choice(["standalone", "kubernetes"]),
        default="standalone",
        show_default=True,
        help="How to authenticate to Sentry: kubernetes uses the service account token; standalone uses the "
        "token in DAPR_SENTRY_TOKEN_FILE, if set.",
    ),
)


def build_sidecar_settings(flags: dict[str, Any]) -> SidecarSettings:
    """Build the sidecar service settings from the flags."""
    for name, default in (("max_api_level", 10), ("min_api_level", 0)):
        if flags[name] != default:  # Dapr's Helm chart always passes these flags
            reason = "sidecar API levels are not checked"
            log.warning("flag has no effect", flag="--" + name.replace("_", "-"), because=reason)
    return SidecarSettings(
        replication_factor=flags["replication_factor"],
        round_timeout_ms=flags["disseminate_timeout"],
        coalesce_ms=flags["disseminate_coalesce_window"],
        member_grace_ms=flags["member_grace_period"],
    )


def build_sentry_settings(flags: dict[str, Any]) -> SentrySettings:
    """Build the Sentry address and authentication settings from the flags. Raises click.UsageError."""
    kubernetes = flags["mode"] == "kubernetes"
    host, port = flags["sentry_address"]
    try:
        namespace, token = read_variable(os.environ, "NAMESPACE"), find_token_file(kubernetes)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return SentrySettings(
        host=host,
        port=port,
        anchors=flags["tls_ca_file"],
        trust_domain=flags["trust_domain"],
        namespace=namespace or "default",
        token=token,
        kubernetes=kubernetes,
    )
