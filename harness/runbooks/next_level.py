"""Runs `callboard` as a later release would be: `python -m harness.runbooks.next_level N ARGUMENT...` knows the feature
level N, which does the same as the newest real one."""

from __future__ import annotations

import sys

from callboard.cli.main import main
from callboard.core.state import feature_levels

if __name__ == "__main__":
    feature_levels.KNOWN_FEATURE_LEVEL = int(sys.argv[1])  # before `main` imports the module of the command
    main(sys.argv[2:])
