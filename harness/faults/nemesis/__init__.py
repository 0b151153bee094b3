"""Fault injectors for live clusters, with one module for each kind of resource."""
