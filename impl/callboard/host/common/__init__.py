"""Shared by the host library's layers: errors, invocations, limits, counters, logging and validation.

Nothing here imports another part of `callboard.host`.
"""
