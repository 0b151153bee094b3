"""Transcripts of barrier rounds, one rule per file."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.core.dapr.barrier_driver import TranscriptPlayer
from tests.support.transcripts import check, transcripts


@pytest.mark.parametrize("path", transcripts(Path(__file__).parent / "transcripts"), ids=lambda path: path.stem)
def test_transcript(path: Path) -> None:
    check(path, TranscriptPlayer())
