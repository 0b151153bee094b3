"""Runs the guide's operational procedures on real clusters: upgrades, resizes and restores."""
