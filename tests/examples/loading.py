"""Imports standalone example programs into tests."""

import importlib.util
import sys
from pathlib import Path
from types import ModuleType

from harness.cluster.processes import REPOSITORY

EXAMPLES = REPOSITORY / "impl" / "examples"


def load_example(path: str) -> ModuleType:
    """Import and cache the module at `path`, which is relative to `impl/examples`."""
    name = Path(path).stem
    if name not in sys.modules:
        specification = importlib.util.spec_from_file_location(name, EXAMPLES / path)
        assert specification is not None
        assert specification.loader is not None
        module = sys.modules[name] = importlib.util.module_from_spec(specification)
        specification.loader.exec_module(module)
    return sys.modules[name]
