"""Transcripts of barrier rounds, one rule per file."""

from pathlib import Path

import pytest

from tests.core.dapr.barrier_driver import TranscriptPlayer
from tests.support.transcripts import check, list_transcripts


@pytest.mark.parametrize("path", list_transcripts(Path(__file__).parent / "transcripts"), ids=lambda path: path.stem)
def test_barrier_protocol_matches_recorded_transcript(path: Path) -> None:
    check(path, TranscriptPlayer())
