"""The programming model: `Actor` and its context, method declarations, persistent state, and turns.

Code that schedules or routes calls belongs in `runtime` or `client`.
"""
