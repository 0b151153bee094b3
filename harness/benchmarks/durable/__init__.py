"""Durable calls compared with plain SQL on the same database."""
