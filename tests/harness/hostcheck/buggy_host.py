"""The Python host's program with a seeded bug. The argument is the bug's name."""

import sys

from callboard.host import run
from harness.hostcheck.python_host import main
from harness.seeded_bugs import BUGS, inject_bug

if __name__ == "__main__":
    with inject_bug(BUGS[sys.argv[1]]):
        run(main())
