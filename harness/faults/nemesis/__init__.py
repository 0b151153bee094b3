"""Nemeses: the fault injectors of live clusters. Every module of this package is imported, and registers its own."""

from importlib import import_module
from pkgutil import iter_modules

from harness.faults.nemesis.registry import NEMESES

__all__ = ["NEMESES"]

for _module in iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
