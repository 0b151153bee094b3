"""Checkers of the live ownership workload: `SingleActivation` and `EventuallyServed` for `owned` functions."""

from harness.checkers.history import History, Note
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised


def check_single_owner(history: History) -> CheckResult:
    """No function runs under a valid lease after the next owner of its key has started, and fencing tokens rise."""
    runs = {(note.fields["key"], note.fields["begun_ns"]): note for note in history.iter_notes("key")}
    stats = {"runs": len(runs)}
    latest: dict[str, Note] = {}
    for key, begun_ns in sorted(runs):
        run, before = runs[key, begun_ns], latest.get(key)
        latest[key] = run
        if before is None:
            continue
        is_move = before.fields["incarnation"] != run.fields["incarnation"]
        if begun_ns < before.fields["leased_ns"]:
            problem = f"two functions run key {key} under valid leases"
        elif run.fields["fence"] < before.fields["fence"] + is_move:
            problem = f"the fencing token of key {key} did not rise"
        else:
            continue
        return CheckResult("single_key_owner", Verdict.INVALID, (problem, _describe(before), _describe(run)), stats)
    return pass_if_exercised("single_key_owner", "runs", stats, "no owned function ran")


def _describe(run: Note) -> str:
    times = f"[{run.fields['begun_ns'] / 1e6:.3f}, {run.fields['leased_ns'] / 1e6:.3f}] ms"
    return "  {host}/{incarnation} with token {fence}: ".format_map(run.fields) + times


def check_keys_run(history: History) -> CheckResult:
    """After the heal, every key runs without a caller. A key that its host reports in crash backoff is only counted."""
    stats = {"running": 0, "backed off": 0}
    for wanted in history.iter_notes("keys_wanted"):
        since_ns = wanted.fields["since_ns"]
        seen = (note.fields for note in history.iter_notes("key"))
        running = {each["key"] for each in seen if since_ns <= each["leased_ns"] <= wanted.at_ns}
        reports = (note.fields["keys"] for note in history.iter_notes("backed_off") if note.at_ns >= wanted.at_ns)
        backed_off = set().union(*reports) - running
        stats = {"running": len(running), "backed off": len(backed_off)}
        if idle := set(wanted.fields["keys"]) - running - backed_off:
            text = f"keys that do not run, although placement has settled: {', '.join(sorted(idle))}"
            return CheckResult("keys_run", Verdict.INVALID, (text,), stats)
    return pass_if_exercised("keys_run", "running", stats, "no key was seen running after the heal")
