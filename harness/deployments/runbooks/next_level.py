"""Simulates a future release: `python -m harness.deployments.runbooks.next_level N ARGUMENT...`.

Runs `callboard` with support for feature level N, which behaves like the latest real level.
"""

import sys

from callboard.cli.main import main
from callboard.core.state import feature_levels

if __name__ == "__main__":
    feature_levels.KNOWN_FEATURE_LEVEL = int(sys.argv[1])  # must precede the import of the subcommand
    main(sys.argv[2:])
