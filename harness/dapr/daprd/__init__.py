"""Checks with real Dapr sidecars, whose binaries the user supplies."""
