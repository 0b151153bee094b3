"""A hatchling build hook that records the git commit for `callboard.version`."""

import subprocess
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class WheelCommit(BuildHookInterface[Any]):
    """Adds the file COMMIT to wheels, and to source archives, whose wheels are built without git."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the COMMIT file, unless the build is editable or outside a git checkout."""
        if version == "editable" or not (Path(self.root) / ".git").exists():
            return
        describe = ("git", "describe", "--always", "--abbrev=8", "--dirty=.dirty", "--exclude=*")
        try:
            commit = subprocess.run(describe, cwd=self.root, capture_output=True, check=True).stdout.strip()
        except (OSError, subprocess.CalledProcessError) as error:
            self.app.display_warning(f"cannot determine the git commit, so the version will omit it: {error}")
            return
        self._directory = tempfile.TemporaryDirectory()  # lasts as long as the build
        file = Path(self._directory.name) / "COMMIT"
        file.write_bytes(commit)
        package = "callboard" if self.target_name == "wheel" else "impl/callboard"
        build_data["force_include"][str(file)] = f"{package}/COMMIT"
