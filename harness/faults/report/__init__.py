"""Fault run reports: a self-contained HTML page and a terminal summary."""
