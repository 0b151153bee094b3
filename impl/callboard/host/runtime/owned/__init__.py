"""Runs `owned` functions.

Each run is one long turn of a hidden actor, so leases, fencing tokens and the handoff apply to it unchanged. The
function is a background task of that turn, and the turn lasts until the task has ended.
"""
