"""Uses of the state store beside turns: scans, the cleanup, and the format for older hosts."""
