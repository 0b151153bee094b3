"""What several layers of the host library share: errors, invocations, limits, counters, logging and validation.

Nothing here imports another part of `callboard.host`.
"""
