"""callboard: a placement service for virtual actors. See README.md."""

from callboard.util import forks as forks

__version__ = "2.0.0"
