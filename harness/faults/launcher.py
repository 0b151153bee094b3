"""Run a replica or host with a seeded bug or with fsync tracking.

    python -m harness.faults.launcher [--bug NAME] [--witness] PROGRAM ARGUMENTS...

PROGRAM is `replica` (with the arguments of `callboard`) or `host` (with those of harness.faults.workload_host).
"""

import argparse
import sys
from contextlib import nullcontext
from pathlib import Path

from callboard.cli.main import main as callboard
from harness.faults import witness, workload_host
from harness.seeded_bugs import BUGS, inject_bug


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bug", choices=sorted(BUGS))
    parser.add_argument("--witness", action="store_true", help="record synced sizes next to the data directory")
    parser.add_argument("program", choices=["replica", "host"])
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if options.witness:
        data = Path(options.arguments[options.arguments.index("--data-dir") + 1])
        witness.install(data.with_name("synced"))
    sys.argv = [options.program, *options.arguments]
    with nullcontext() if options.bug is None else inject_bug(BUGS[options.bug]):
        if options.program == "host":
            return workload_host.main()
        callboard()
        return 0


if __name__ == "__main__":
    sys.exit(main())
