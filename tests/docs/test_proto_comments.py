"""Tests that callboard's own .proto files explain every field, since other implementations are written from them."""

import re
from pathlib import Path

import pytest

PROTOS = Path(__file__).parents[2] / "spec" / "protos"
OWN = sorted(path.name for path in PROTOS.glob("*.proto") if not path.name.startswith("etcd_"))
FIELD = re.compile(r"(\w+) *= *\d+ *[;\[]")


def find_uncommented(source: str) -> list[str]:
    """Return the fields and enum values that have no comment beside or directly above them."""
    lines = source.splitlines()
    return [
        name
        for above, line in zip(["", *lines], lines, strict=False)
        if "//" not in line and not above.lstrip().startswith("//")
        for name in FIELD.findall(line)
    ]


@pytest.mark.parametrize("name", OWN)
def test_every_field_has_a_comment(name: str) -> None:
    assert find_uncommented((PROTOS / name).read_text(encoding="utf-8")) == []


def test_a_missing_comment_is_found() -> None:
    source = "// M\nmessage M {\n  bool a = 1;\n  // b\n  bool b = 2;\n  bool c = 3;  // c\n  bool d = 4;\n}"
    assert find_uncommented(source) == ["a", "d"]
