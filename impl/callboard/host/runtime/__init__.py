"""Runs actors on their owner.

`runtime.Runtime` assembles the parts, and passes the placement protocol's decisions to them. Each layer imports only
later ones, in the order of the table in ARCHITECTURE.md.
"""
