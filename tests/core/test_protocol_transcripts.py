"""Replays host and leader transcripts, one scenario per file. They are the shortest introduction to the protocol."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.core.protocol_player import ProtocolPlayer
from tests.core.transcripts import check, transcripts


@pytest.mark.parametrize(
    "path", transcripts(Path(__file__).parent / "protocol_transcripts"), ids=lambda path: path.stem
)
def test_transcript(path: Path) -> None:
    check(path, ProtocolPlayer())
