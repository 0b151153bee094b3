"""Lists the known ways in which other programs could lose data.

A risk does not change the exit code. Nothing has failed, and most distributions ship an affected SQLite.
"""

from collections import defaultdict

from callboard.cli.doctor.etcd_rules import list_etcd_risks
from callboard.cli.doctor.reports import DiagnosticReport
from callboard.cli.printing import format_names

RISKS_MAX = 10


def list_risks(found: DiagnosticReport) -> list[str]:
    """Return the risks of etcd, and each risk that hosts report about their state store, with their names."""
    reporters: dict[str, list[str]] = defaultdict(list)
    for host in found.hosts:
        for risk in host.health.store_risks if host.health is not None else ():
            reporters[risk].append(host.full_name)
    of_stores = [f"the state store of {format_names(names)}: {risk}" for risk, names in reporters.items()]
    return [*list_etcd_risks(found), *of_stores][:RISKS_MAX]
