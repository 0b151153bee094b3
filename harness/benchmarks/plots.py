"""Colors and output directory of the benchmarks' plots."""

import os
from pathlib import Path

from matplotlib.figure import Figure

from harness.cluster.processes import REPOSITORY

COLORS = ("#0072b2", "#e69f00", "#999999", "#009e73", "#d55e00")
"""From the Okabe-Ito palette, which color-blind readers can distinguish."""


def save_figure(figure: Figure, name: str) -> Path:
    """Write `.build/bench/NAME.png`, and return its path relative to the working directory."""
    path = REPOSITORY / ".build" / "bench" / f"{name}.png"
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=120)
    return Path(os.path.relpath(path))
