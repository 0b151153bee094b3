"""The Python host's program with a seeded bug. The arguments are the bug's module and name."""

import sys
from importlib import import_module
from importlib.util import find_spec, module_from_spec

from callboard.host import run
from harness.hostcheck.python_host import main

if __name__ == "__main__":
    # The package's __init__ imports all of callboard, which would double the CPU time of each case.
    package = find_spec("harness.seeded_bugs")
    assert package is not None
    sys.modules[package.name] = module_from_spec(package)
    from harness.seeded_bugs.registry import inject_bug

    part, name = sys.argv[1:]
    with inject_bug(next(bug for bug in import_module(f"{package.name}.{part}").BUGS if bug.name == name)):
        run(main())
