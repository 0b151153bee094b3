"""Lists the known ways in which other programs could lose data.

A risk does not change the exit code. Nothing has failed, and most distributions ship an affected SQLite.
"""

from __future__ import annotations

from collections import defaultdict

from callboard.cli.doctor.reports import DiagnosticReport
from callboard.cli.printing import format_names

RISKS_MAX = 10


def list_risks(found: DiagnosticReport) -> list[str]:
    """Return each risk that hosts report about their state store, with the names of those hosts."""
    reporters: dict[str, list[str]] = defaultdict(list)
    for host in found.hosts:
        for risk in host.health.store_risks if host.health is not None else ():
            reporters[risk].append(host.full_name)
    return [f"the state store of {format_names(names)}: {risk}" for risk, names in reporters.items()][:RISKS_MAX]
