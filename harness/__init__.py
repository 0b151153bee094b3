"""Test harness: local clusters, simulation, fault injection, checkers, benchmarks and developer tools."""
