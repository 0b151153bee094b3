"""Compares the linearizability verdicts with those of Porcupine, which the Go program in this directory runs."""

import json
import subprocess
from collections.abc import Iterable
from pathlib import Path

from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised
from harness.cluster.processes import DEADLINE_S
from harness.cluster.programs import MissingProgramError, find_program

CHECKER = "porcupine"
PAGES = "porcupine-*.html"
KINDS = {"membership_linearizable": "members", "linearizability_mark": "mark", "linearizability_list": "list"}
"""The kind of keys that each rechecked checker covers."""


def find_binary() -> str:
    """Return the path of the built program. Raises MissingProgramError."""
    return find_program("porcupine-recheck", "run `harness/setup.sh faults`")


def recheck(
    history: Path, results: Iterable[CheckResult], search_s: float, *, stale_reads: bool = False
) -> CheckResult:
    """Recheck a saved history, and render linearizability violations to PAGES in the same directory.

    Args:
        history: The history file.
        results: The verdicts of the Python checkers on it.
        search_s: The time limit of Porcupine's search, in seconds.
        stale_reads: Whether the policy allows stale reads of actors.

    Returns:
        Valid if both sides agree, even on a violation. Invalid if they disagree or the program fails. Unknown if
        either side timed out. Not exercised if the program is not built.
    """
    for page in history.parent.glob(PAGES):
        page.unlink()
    try:
        command = [find_binary(), f"-timeout={search_s}s", f"-stale-reads={stale_reads}", str(history)]
        done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=search_s + DEADLINE_S)
    except MissingProgramError as error:
        return CheckResult(CHECKER, Verdict.NOT_EXERCISED, (error.message,))
    except subprocess.TimeoutExpired as error:
        return CheckResult(CHECKER, Verdict.UNKNOWN, (f"inconclusive: no result within {error.timeout:g} s",))
    except subprocess.CalledProcessError as error:
        return CheckResult(CHECKER, Verdict.INVALID, (f"exit code {error.returncode}: {error.stderr[:500].strip()}",))
    by_key: dict[str, str] = json.loads(done.stdout)
    stats = {"keys": len(by_key), "not linearizable": list(by_key.values()).count("Illegal")}
    disagreements, undecided = [], []
    for ours in (each for each in results if each.checker in KINDS):
        found = {verdict for key, verdict in by_key.items() if key.partition("/")[0] == KINDS[ours.checker]}
        theirs = Verdict.INVALID if "Illegal" in found else Verdict.UNKNOWN if "Unknown" in found else Verdict.VALID
        text = f"{ours.checker} says {ours.verdict}, Porcupine says {theirs}"
        if not found and ours.verdict is Verdict.VALID:
            disagreements.append(f"{ours.checker} says valid, but Porcupine saw none of its operations")
        elif Verdict.UNKNOWN in {ours.verdict, theirs}:
            undecided.append(f"inconclusive: {text}")
        elif (ours.verdict is Verdict.INVALID) != (theirs is Verdict.INVALID):
            disagreements.append(text)
    if disagreements or undecided:
        verdict = Verdict.INVALID if disagreements else Verdict.UNKNOWN
        return CheckResult(CHECKER, verdict, (*disagreements, *undecided), stats)
    return pass_if_exercised(CHECKER, "keys", stats, "there is no operation to order")
