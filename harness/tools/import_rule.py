"""Fail if a module imports a test module. import-linter cannot express this, because it matches only whole names."""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path


def find_test_imports(directory: Path) -> Iterator[str]:
    """Yield an error message for each import statement in a directory that names one of its test modules."""
    modules = {path.stem for path in directory.rglob("test_*.py")}
    for path in sorted(directory.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                names = [getattr(node, "module", None) or "", *(alias.name for alias in node.names)]
                if any(part in modules for name in names for part in name.split(".")):
                    yield f"{path}:{node.lineno}: imports a test module; move the helper to tests/support"


if __name__ == "__main__":
    sys.exit("\n".join(find_test_imports(Path("tests"))) or None)
