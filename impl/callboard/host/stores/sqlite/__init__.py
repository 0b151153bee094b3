"""`SqliteStore`, for hosts that share one machine."""
