"""Diagnostic rules for the etcd that keeps the replicas' log."""

import re
from collections.abc import Iterator

from callboard.cli.doctor.reports import DiagnosticReport, Finding
from callboard.cli.printing import format_names
from callboard.core.durations import format_duration_ms
from callboard.core.state.versions import Policy

FIXED_IN = {"3.4": (38, 42), "3.5": (23, 28), "3.6": (5, 9)}
"""The first patch releases without known corruption and without known stale reads, according to etcd's changelog."""


def list_etcd_risks(found: DiagnosticReport) -> Iterator[str]:
    """Describe the versions of etcd in use that can corrupt their data or serve stale reads."""
    for version in sorted({reply.health.etcd_version for reply in found.replies.values()}):
        parts = re.match(r"(\d+\.\d+)\.(\d{1,9})", version)
        if parts is None or parts[1] not in FIXED_IN:
            continue
        patch, (corruption, stale_reads) = int(parts[2]), FIXED_IN[parts[1]]
        if patch < stale_reads:
            corrupts = "corrupt its data, and " if patch < corruption else ""
            remedy = f"upgrade all its members to {parts[1]}.{stale_reads} or later"
            yield f"etcd {parts[0]} can {corrupts}serve a stale read after a pause: {remedy}"


def check_etcd_lease(found: DiagnosticReport) -> Iterator[Finding]:
    """Report namespaces whose leases may not outlast a failover, because etcd has raised the replicas' lease."""
    replies = found.replies.values()
    raised_ms = max((reply.health.etcd_raised_lease_ms for reply in replies), default=0)
    exclusive = [each for reply in replies for each in reply.namespaces if each.policy == Policy.EXCLUSIVE]
    if names := sorted({each.name for each in exclusive if each.settings.lease_ms < 3 * raised_ms}):
        yield Finding(
            f"etcd has raised --etcd-lease to {format_duration_ms(raised_ms)}, so a crash of the leader can stop all "
            f"actors of {format_names(names)}.",
            "Lower etcd's --election-timeout, or give those namespaces a lease of at least "
            f"{format_duration_ms(3 * raised_ms)}.",
        )


def check_etcd_compaction(found: DiagnosticReport) -> Iterator[Finding]:
    """Report replicas that leave etcd's history to grow."""
    if names := sorted(name for name, reply in found.replies.items() if reply.health.compaction_error):
        yield Finding(
            f"etcd's history is not compacted by {format_names(names)}: "
            f"{found.replies[names[0]].health.compaction_error}. Unless etcd compacts by itself, it will reach its "
            "quota, and all actors will stop.",
            "Start etcd with `--auto-compaction-retention=1h`, and the replicas with `--etcd-compact-history=false`.",
        )
