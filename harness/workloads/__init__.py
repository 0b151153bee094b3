"""Workloads that both the simulator and the live suite run. Each is one file with its actors, callers and checker."""
