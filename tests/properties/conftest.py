"""Fixtures for the tests of `make properties`."""

from pathlib import Path

import pytest


@pytest.fixture
def transcripts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory in which the command saves its output."""
    monkeypatch.setattr("tests.properties.transcript.DIRECTORY", tmp_path)
    return tmp_path
