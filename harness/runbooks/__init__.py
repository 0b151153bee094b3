"""Runs the guide's operational procedures on real clusters: upgrades, restores and incident drills."""
