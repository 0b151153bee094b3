"""Recheck saved fault runs and regenerate their verdicts and reports.

    .venv/bin/python -m harness.faults DIRECTORY...

To start a new run, use `make faults`.
"""

import sys
from pathlib import Path

from harness.faults.campaign import explain_failure
from harness.faults.runner import HISTORY, SCHEDULE, RunReport


def main(arguments: list[str]) -> int:
    """Return the exit code: 0 if all runs pass, 1 if any fails, 2 if a directory has no readable run."""
    if not arguments or arguments[0] in {"-h", "--help"}:
        print(__doc__)
        return 2
    runs: list[Path] = []
    for name in arguments:
        if not (found := sorted(Path(name).rglob(HISTORY))):
            why = "is a file: name the directory of its run" if Path(name).is_file() else f"has no {HISTORY}"
            print(f"nothing was checked: {name} {why}", file=sys.stderr)
            return 2
        runs += sorted({path.parent for path in (*found, *Path(name).rglob(SCHEDULE))})
    failed = 0
    for directory in runs:
        if not (directory / HISTORY).exists():
            failed += 1
            print(f"{directory}: failed: the run did not finish, and left no {HISTORY}")
            continue
        try:
            report = RunReport.from_directory(directory)
            results = report.write()
        except (ValueError, KeyError) as error:
            why = f"{HISTORY} lacks {error}" if isinstance(error, KeyError) else str(error)
            print(f"{directory} was not checked, and its saved verdict may be outdated: {why}", file=sys.stderr)
            return 2
        was_repeated = report.schedule.expect and directory.parent / f"run-{report.schedule.seed + 1}" in runs
        if was_repeated and not results["passed"]:
            print(f"{directory}: the control did not find its bug; its next run counts")
            continue
        failed += not results["passed"]
        passed = f"expected failure: {report.expected_failure}" if report.expected_failure else "passed"
        print(f"{directory}:", passed if results["passed"] else f"failed: {explain_failure(directory, results)}")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
