"""A release of pydantic that callboard cannot read must be rejected, or checks of saved state would be skipped."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import make_dataclass
from pathlib import Path
from typing import Annotated, Any

import pydantic
import pytest

from callboard.host.common import pydantic_internals
from callboard.host.serialization.type_hints import build_shape
from harness.tools.compatibility import read_lower_bounds


@pytest.fixture(autouse=True)
def forget_check() -> Iterator[None]:
    pydantic_internals._find_problem.cache_clear()
    yield
    pydantic_internals._find_problem.cache_clear()


@pytest.mark.parametrize("version", ["1.10.2", "2.10.6", "3.0.0"])
def test_undeclared_version_is_rejected_only_where_it_is_used(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    record = pydantic.dataclasses.dataclass(make_dataclass("Record", ["size"]))
    uses: list[Any] = [pydantic.create_model("Model"), record, pydantic.AnyUrl, Annotated[int, pydantic.Field(gt=0)]]
    monkeypatch.setattr(pydantic, "VERSION", version)
    for annotation in uses:
        with pytest.raises(TypeError, match=f"{version}: install 'pydantic>={read_lower_bounds()['pydantic']},<3'"):
            build_shape(annotation)
    assert build_shape(make_dataclass("Plain", [("size", int)])).has_fields


@pytest.mark.slow
@pytest.mark.parametrize("name", ["__pydantic_root_model__", "__pydantic_decorators__", "PydanticDescriptorProxy"])
def test_renamed_internal_is_reported(name: str, tmp_path: Path) -> None:
    shutil.copytree(Path(pydantic.__file__).parent, tmp_path / "pydantic")
    for path in tmp_path.rglob("*.py"):
        if name in (source := path.read_text()):
            path.write_text(source.replace(name, name.replace("antic", "antic2")))
    program = """
import pydantic
from callboard.host import Actor, Host, MemoryStore, persistent
class Cart(Actor):
    state = persistent(pydantic.create_model("State"))
Host(actors=[Cart], store=MemoryStore())
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert re.search(r"TypeError: .*cannot use pydantic .*: its internals have changed", done.stderr), done.stderr
