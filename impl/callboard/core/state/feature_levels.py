"""The feature levels of the replicated state: `apply` behaves as the state's level says, whatever version runs it."""

from __future__ import annotations

KNOWN_FEATURE_LEVEL = 1
"""The newest feature level that this code implements."""


class UnknownFeatureLevelError(ValueError):
    """The log or snapshot needs a feature level that this replica does not know: it must stop."""


def require_known_level(level: int) -> None:
    """Raise UnknownFeatureLevelError unless this code implements `level`."""
    if level > KNOWN_FEATURE_LEVEL:
        raise UnknownFeatureLevelError(
            f"the replicated state needs feature level {level}, but this callboard knows only up to "
            f"{KNOWN_FEATURE_LEVEL}: install a newer version on this replica"
        )
