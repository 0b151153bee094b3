"""The downgrade rehearsal chooses a commit whose replicas can run next to those of this checkout."""

from __future__ import annotations

import subprocess
from pathlib import Path

from harness.cluster.programs import find_program, suggest_package
from harness.deployments.runbooks.earlier_wheel import FIXTURES, find_oldest_compatible_commit


def test_oldest_compatible_commit_has_current_format_and_protocol(tmp_path: Path) -> None:
    program = find_program("git", suggest_package("git"))

    def git(*arguments: str) -> str:
        identity = ("-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
        return subprocess.check_output([program, *identity, *arguments], cwd=tmp_path, text=True).strip()

    def commit(path: str, text: str) -> str:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
        git("add", path)
        git("commit", "--message", path)
        return git("rev-parse", "HEAD")[:8]

    git("init", "--quiet")
    changes = [(f"{FIXTURES}/log", "1\n"), ("impl/peers.py", "PROTOCOL_VERSION = 1\n"), (f"{FIXTURES}/log", "2\n")]
    for path, text in changes:
        incompatible_change = commit(path, text)
        assert find_oldest_compatible_commit(tmp_path) is None
        commit("impl/other.py", f"# {incompatible_change}\n")
        assert find_oldest_compatible_commit(tmp_path) == incompatible_change
    (tmp_path / "impl/peers.py").write_text("PROTOCOL_VERSION = 2\n")
    assert find_oldest_compatible_commit(tmp_path) is None
