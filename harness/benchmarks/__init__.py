"""Benchmarks and the applications that they run. Each benchmark is a command: `python -m harness.benchmarks.NAME`."""
