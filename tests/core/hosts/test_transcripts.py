"""Replays host and leader transcripts, one scenario per file. They are the shortest introduction to the protocol."""

from pathlib import Path

import pytest

from tests.support.protocol.player import ProtocolPlayer
from tests.support.transcripts import check, list_transcripts


@pytest.mark.parametrize("path", list_transcripts(Path(__file__).parent / "transcripts"), ids=lambda path: path.stem)
def test_host_protocol_matches_recorded_transcript(path: Path) -> None:
    check(path, ProtocolPlayer())
