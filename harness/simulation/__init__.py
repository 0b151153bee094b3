"""Deterministic simulator: runs real servers, hosts and clients on virtual time under seeded fault plans."""
