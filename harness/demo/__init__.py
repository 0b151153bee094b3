"""Demonstrations on real processes, including `make demo`."""
