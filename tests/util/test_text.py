"""Escaping for terminals and quoting for shells."""

import os
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from callboard.util.text import escape_unprintable, format_command

WORDS = st.text(st.sampled_from(" '\"\\$`;&|<>()[]{}*?!~#=-\n\t\x1b\x7f\x9b\u202e\udcffé7a"), max_size=8)


@given(st.text(st.characters()))
def test_escaped_text_is_printable_and_stable(text):
    escaped = escape_unprintable(text)
    assert escaped.isprintable()
    assert escape_unprintable(escaped) == escaped


def test_escaping_keeps_readable_text():
    assert escape_unprintable("Zoë 東京\n\x1b[2J\u202e\udcff") == r"Zoë 東京\n\x1b[2J\u202e\udcff"


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (format_command("callboard cordon", "web-1", namespace=None), "callboard cordon web-1"),
        (format_command("callboard cordon", "web 1", namespace="a b"), "callboard cordon 'web 1' --namespace 'a b'"),
        (format_command("callboard cordon", "-h", namespace="-n"), "callboard cordon --namespace -n -- -h"),
        (format_command("callboard dev", data_dir="=ls"), "callboard dev --data-dir '=ls'"),
        (format_command("callboard inspect", "a\n1"), r"callboard inspect $'a\0121'"),
    ],
)
def test_commands_are_quoted_only_where_needed(command, expected):
    assert command == expected


@pytest.mark.slow
@given(st.lists(WORDS, min_size=1, max_size=20))
def test_a_shell_passes_each_word_on_unchanged(words):
    lines = [format_command(r"printf '%s\0'", f"a{word}", word=word) for word in words]
    assert all(map(str.isprintable, lines))
    printed = subprocess.run(["bash", "--norc", "-c", "\n".join(lines)], capture_output=True, check=True).stdout
    assert os.fsdecode(printed).split("\0")[:-1] == [each for word in words for each in (f"a{word}", "--word", word)]
