"""Feature levels, which make `apply` behave identically on replicas that run different releases."""

from __future__ import annotations

KNOWN_FEATURE_LEVEL = 1
"""The newest feature level that this code implements."""


class UnknownFeatureLevelError(ValueError):
    """The log or snapshot requires an unsupported feature level, so the replica must stop."""


def require_known_level(level: int) -> None:
    """Raise UnknownFeatureLevelError unless this code implements `level`."""
    if level > KNOWN_FEATURE_LEVEL:
        raise UnknownFeatureLevelError(
            f"the replicated state needs feature level {level}, but this callboard supports only up to "
            f"{KNOWN_FEATURE_LEVEL}: install a newer version on this replica"
        )
