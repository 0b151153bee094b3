"""callboard: a placement service for virtual actors. See README.md."""

from __future__ import annotations

from callboard import forks as forks  # before any module imports gRPC

__version__ = "1.0.0.dev0"
