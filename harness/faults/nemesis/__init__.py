"""Nemeses inject faults into live clusters. Importing this package registers the nemeses of all its modules."""

from importlib import import_module
from pkgutil import iter_modules

from harness.faults.nemesis.registry import NEMESES

__all__ = ["NEMESES"]

for _module in iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
