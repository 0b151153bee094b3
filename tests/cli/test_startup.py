"""Commands start quickly, because each imports only what it needs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from callboard.cli.main import COMMANDS, load_command

LIST_MODULES = """
import sys
from callboard.cli.main import main
main(standalone_mode=False)
print(*sys.modules, file=sys.stderr)
"""


def test_summaries_match_the_commands():
    for name, (_, summary) in COMMANDS.items():
        assert load_command(name).get_short_help_str(200) == summary


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "unneeded"),
    [
        ("", {"asyncio", "attrs"}),
        *(
            (name, {"callboard.server", "callboard.host", "callboard.core.hosts"})
            for name in ("status", "doctor", "drain", "namespace")
        ),
        ("backup", {"callboard.server", "callboard.host", "pysyncobj"}),
        ("actor", {"callboard.server", "grpc"}),
    ],
)
def test_a_command_does_not_import_what_it_does_not_need(command, unneeded):
    line = [sys.executable, "-c", LIST_MODULES, *command.split(), "--help"]
    assert not unneeded & set(subprocess.run(line, capture_output=True, text=True, check=True).stderr.split())
