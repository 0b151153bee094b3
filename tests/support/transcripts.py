"""Reads and checks transcripts: text files of commands and their expected output.

Blank lines separate blocks. Each block has comments (#), one or more commands, a `----` line and the output. After an
intended behavior change, regenerate the files with REWRITE_TRANSCRIPTS=1 and review the diff.
"""

import os
from pathlib import Path
from typing import Protocol


class Player(Protocol):
    """Runs transcript commands, and records their output."""

    output: list[str]

    def play(self, line: str) -> None:
        """Run one command."""


def list_transcripts(directory: Path) -> list[Path]:
    """Return the paths of the transcripts in a directory."""
    found = sorted(directory.glob("*.txt"))
    assert found, f"{directory} has no transcripts"
    return found


def replay(path: Path, player: Player) -> str:
    """Run a transcript's commands, and return its text with the actual output."""
    blocks = []
    for block in path.read_text(encoding="utf-8").strip().split("\n\n"):
        kept = block.split("\n----")[0].split("\n")
        for line in kept:
            if line and not line.startswith("#"):
                player.play(line)
        output, player.output = player.output, []
        blocks.append("\n".join([*kept, "----", *output]) if any(not line.startswith("#") for line in kept) else block)
    return "\n\n".join(blocks) + "\n"


def check(path: Path, player: Player) -> None:
    """Assert that the player's output matches the transcript."""
    output = replay(path, player)
    if os.environ.get("REWRITE_TRANSCRIPTS"):
        path.write_text(output, encoding="utf-8")
    assert output == path.read_text(encoding="utf-8")
