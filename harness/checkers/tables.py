"""Checks `TableMonotonic`, `TableAgreement` and `BarrierOrder`."""

from harness.checkers.history import History
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised


def check_tables(history: History) -> CheckResult:
    """Check that versions strictly increase for each receiver, and that a version has one digest everywhere."""
    newest: dict[tuple[str, int], int] = {}
    digests: dict[int, tuple[str, str]] = {}
    stats = {"installed": 0}
    for note in history.iter_notes("table"):
        stats["installed"] += 1
        host, version, digest = note.fields["host"], note.fields["version"], note.fields["digest"]
        who = (host, note.fields["incarnation"])
        first, at = digests.setdefault(version, (digest, host))
        problem = ""
        if version <= newest.get(who, -1):
            problem = f"{host}/{who[1]} installs version {version} after {newest[who]}"
        elif digest != first:
            problem = f"version {version} has digest {first} at {at} and {digest} at {host}"
        if problem:
            return CheckResult("tables", Verdict.INVALID, (problem,), stats)
        newest[who] = version
    return pass_if_exercised("tables", "installed", stats, "no table was installed")


def check_barrier_order(history: History) -> CheckResult:
    """`BarrierOrder`: each stream of a sidecar receives lock, update and unlock of one version, in this order."""
    orders = list(history.iter_notes("order"))
    stats = {"orders": len(orders)}
    if violations := [line for note in orders for line in note.fields["violations"]]:
        return CheckResult("barrier_order", Verdict.INVALID, tuple(violations[:20]), stats)
    return pass_if_exercised("barrier_order", "orders", stats, "no sidecar received an order")
