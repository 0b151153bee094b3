"""The full version string, including the commit to distinguish builds of the same release."""

import subprocess
from contextlib import suppress
from pathlib import Path

from callboard import __version__


def _read_commit() -> str:
    """Return the commit recorded by harness/tools/wheel_commit.py, else the checkout's, else an empty string."""
    package = Path(__file__).parent
    with suppress(OSError):
        return (package / "COMMIT").read_text(encoding="ascii")
    checkout = package.parent.parent
    if (checkout / ".git").exists():
        command = ("git", "-C", str(checkout), "rev-parse", "--short=8", "HEAD")
        with suppress(OSError):  # no git
            return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    return ""


VERSION = f"{__version__}+{_read_commit()}".removesuffix("+")
"""For example, 1.0.0+0506bdf2. Read at import, since the installation may change while the process runs."""
