"""Check that a test or a live control claims each seeded bug, and that each `catches` marker names one."""

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from tempfile import NamedTemporaryFile

from harness.cluster.processes import REPOSITORY
from harness.faults.scenarios import CONTROLS
from harness.seeded_bugs import BUGS


@cache
def collect_claims(directory: str = "tests") -> dict[str, list[str]]:
    """Return the ids of the tests in a directory that claim each bug. Raises RuntimeError if collection fails."""
    with NamedTemporaryFile() as file:
        options = ["-qq", "--collect-only", f"--claims-file={file.name}"]
        command = [sys.executable, "-m", "pytest", directory, *options]
        result = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
        if result.returncode:
            raise RuntimeError(f"pytest could not collect {directory}:\n{result.stdout}{result.stderr}")
        return dict(json.load(file))


def find_problems(claims: Mapping[str, Sequence[str]]) -> list[str]:
    """Return a line for each marker without a bug, and for each bug that nothing claims."""
    unknown = sorted(claims.keys() - BUGS.keys())
    unclaimed = sorted(BUGS.keys() - claims.keys() - {control.bug for control in CONTROLS})
    return [
        *(f"{test}: {name!r} is not in harness/seeded_bugs" for name in unknown for test in claims[name]),
        *(f'no test has the marker @pytest.mark.catches("{name}")' for name in unclaimed),
    ]


if __name__ == "__main__":
    sys.exit("\n".join(find_problems(collect_claims())) or None)
