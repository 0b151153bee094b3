"""Flags of `callboard serve` for Dapr. Dapr's own placement process has most of them too."""

from __future__ import annotations

import os
from typing import Any

import click
import structlog

from callboard.cli.types import Decorator, DurationMs, HostPort, stack_decorators
from callboard.core.durations import format_duration_ms
from callboard.server.dapr.sentry import SentrySettings, find_token_file
from callboard.server.dapr.settings import SidecarSettings

log = structlog.get_logger(__name__)

DEFAULTS = SidecarSettings()


def _make_duration_option(name: str, *, default_ms: int, text: str, minimum: str = "0", maximum: str) -> Decorator:
    """A flag whose value is a duration; the program sees milliseconds."""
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
        text="How long a round waits before silent streams are cut.",
        minimum="100ms",
        maximum="10m",
    ),
    _make_duration_option(
        "--disseminate-coalesce-window",
        default_ms=DEFAULTS.coalesce_ms,
        text="How long changes are gathered after a round.",
        maximum="1m",
    ),
    _make_duration_option(
        "--member-grace-period",
        default_ms=DEFAULTS.member_grace_ms,
        text="How long members that have not come back are kept after a change of leader. It ends early when none has "
        "come back for a tenth of it.",
        maximum="1h",
    ),
    click.option("--max-api-level", default=10, type=int, hidden=True),
    click.option("--min-api-level", default=0, type=int, hidden=True),
)

SENTRY_FLAGS = stack_decorators(
    click.option(
        "--sentry-address",
        type=HostPort(),
        help="host:port of Dapr's Sentry, which certifies this replica if --tls-cert-file is not given.",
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
        help="How this replica proves to Sentry who it is: in Kubernetes by the token of its service account, else by "
        "the token in the file that DAPR_SENTRY_TOKEN_FILE names, if it is set.",
    ),
)


def build_sidecar_settings(flags: dict[str, Any]) -> SidecarSettings:
    """Read the settings of the service for sidecars."""
    for name, default in (("max_api_level", 10), ("min_api_level", 0)):
        if flags[name] != default:  # Dapr's chart always gives them
            reason = "sidecars are not refused by API level"
            log.warning("flag has no effect", flag="--" + name.replace("_", "-"), because=reason)
    return SidecarSettings(
        replication_factor=flags["replication_factor"],
        round_timeout_ms=flags["disseminate_timeout"],
        coalesce_ms=flags["disseminate_coalesce_window"],
        member_grace_ms=flags["member_grace_period"],
    )


def build_sentry_settings(flags: dict[str, Any]) -> SentrySettings:
    """Read how to reach Sentry, and how to prove to it who this replica is."""
    kubernetes = flags["mode"] == "kubernetes"
    host, port = flags["sentry_address"]
    return SentrySettings(
        host=host,
        port=port,
        anchors=flags["tls_ca_file"],
        trust_domain=flags["trust_domain"],
        namespace=os.environ.get("NAMESPACE", "") or "default",
        token=find_token_file(kubernetes),
        kubernetes=kubernetes,
    )
