"""Tests that neither tla/check nor the runner lets TLC stop reading in the middle of a configuration."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from harness.cluster.processes import REPOSITORY
from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.tools import TlaError, read_text

CHECK = REPOSITORY / "tla" / "check"
MODULE = "---- MODULE Own ----\nVARIABLE x\nSpec == x = 0 /\\ [][x' = 1]_x\nAny == x = x\nZero == x = 0\n====\n"
START = b"SPECIFICATION Spec\nINVARIANT Any"
END = b"INVARIANT Zero\n"
READABLE = {
    "byte order mark": b"\xef\xbb\xbf" + START + b"\n" + END,
    "CRLF": (START + b" \\* why\n" + END).replace(b"\n", b"\r\n"),
    "CR": (START + b" \\* why\n" + END).replace(b"\n", b"\r"),
    "anything in comments": START + ' \\* prüfen; "≤ 2"? (*\n(* `x` \\* *) '.encode() + END,
    "Latin-1 in a comment": START + b" \\* pr\xfcfen\n" + END,
    "nested comments": START + b" (* a (* b *)\n INVARIANT Other **)" + END,
}
UNREADABLE = {
    "semicolon": (START + b";\n" + END, "line 2 has the character ;"),
    "hash": (START + b" # why\n" + END, "line 2 has the character #, but a comment begins with \\*"),
    "question mark": (START + b"\n\n?" + END, "line 4 has the character ?"),
    "no-break space": (START + "\nINVARIANT\u00a0Zero".encode(), "line 3 has a no-break space"),
    "form feed": (START + b"\n\f" + END, "line 3 has a character that is not printable ASCII"),
    "NUL": (START + b"\0\n" + END, "line 2 has a character that is not printable ASCII"),
    "second byte order mark": (START + b"\n\xef\xbb\xbf" + END, "line 3 has a character that is not printable ASCII"),
    "UTF-16": ((START + b"\n" + END).decode().encode("utf-16"), "line 1 has the byte order mark of UTF-16"),
    "open comment": (START + b" (* a (* b *)\n" + END, "line 2 has a comment that never ends"),
    "open string": (START + b'\nCONSTANT a = "b\n' + END, "line 3 has a string that does not end"),
    "unknown escape": (START + b'\nCONSTANT a = "\\d"\n' + END, "line 3 has a string that does not end"),
    "stray string": (START + b' "bounds `x`"\n' + END, "line 2 has a string that is not the value of a constant"),
    "two deadlocks": (START + b"\nCHECK_DEADLOCK FALSE\nCHECK_DEADLOCK TRUE", "line 4 has a second CHECK_DEADLOCK"),
}


def check(directory: Path, config: bytes) -> subprocess.CompletedProcess[str]:
    (directory / "Own.tla").write_text(MODULE)
    (directory / "Own.cfg").write_bytes(config)
    return subprocess.run([CHECK, "Own.tla"], cwd=directory, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("name", READABLE)
def test_the_last_invariant_is_checked(tmp_path: Path, name: str) -> None:
    assert "Result: Invariant Zero is violated" in check(tmp_path, READABLE[name]).stdout
    assert parse_cfg(read_text(tmp_path / "Own.cfg")).invariants == ("Any", "Zero")


@pytest.mark.slow
@pytest.mark.parametrize("name", UNREADABLE)
def test_stray_text_is_refused_with_its_line(tmp_path: Path, name: str) -> None:
    config, cause = UNREADABLE[name]
    done = check(tmp_path, config)
    assert (done.returncode, done.stdout) == (2, "")
    assert cause in done.stderr
    with pytest.raises(TlaError, match=f"{cause[:11]}|never ends|keep one"):
        parse_cfg(read_text(tmp_path / "Own.cfg"))


@pytest.mark.slow
def test_a_clone_with_the_line_endings_of_git_for_windows_runs(tmp_path: Path) -> None:
    (tmp_path / "origin" / "tla").mkdir(parents=True)
    for name in (".gitattributes", "tla/check"):
        shutil.copy(REPOSITORY / name, tmp_path / "origin" / name)
    script = """cd origin && git init -q && git add .
        git -c user.name=test -c user.email=test@localhost commit -qm test
        git clone -q -c core.autocrlf=true . ../clone && ../clone/tla/check --help"""
    environment = {"PATH": os.environ["PATH"]}
    done = subprocess.run(["bash", "-c", script], cwd=tmp_path, env=environment, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
