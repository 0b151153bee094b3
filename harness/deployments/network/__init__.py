"""Runs a cluster on several machines, each a network namespace, and injects network faults."""
