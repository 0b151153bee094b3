"""Commands start quickly, because each imports only what it needs."""

from __future__ import annotations

import ast
import inspect
import subprocess
import sys
from importlib import import_module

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


def test_lazy_names_of_the_library_are_those_that_type_checkers_see():
    block = next(each for each in ast.parse(inspect.getsource(host)).body if isinstance(each, ast.If)).body
    declared = {each.name: getattr(import_module(line.module), each.name) for line in block for each in line.names}
    assert declared == {name: getattr(host, name) for name in host.__all__}
    assert declared.keys() <= set(dir(host))
    assert not hasattr(host, "Typo")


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
