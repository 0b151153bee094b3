"""callboard: a placement service for virtual actors. See README.md."""

from __future__ import annotations

from callboard.util import forks as forks

__version__ = "2.0.0"
