"""Commands start quickly, because each imports only what it needs."""

import subprocess
import sys

import pytest

from callboard import host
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


def test_lazy_names_of_the_library_resolve():
    assert [getattr(host, name).__name__ for name in host.__all__] == host.__all__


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
        ("actor", {"callboard.server", "callboard.host.actor", "grpc", "google.protobuf", "cryptography"}),
    ],
)
def test_a_command_does_not_import_what_it_does_not_need(command, unneeded):
    line = [sys.executable, "-c", LIST_MODULES, *command.split(), "--help"]
    assert not unneeded & set(subprocess.run(line, capture_output=True, text=True, check=True).stderr.split())
