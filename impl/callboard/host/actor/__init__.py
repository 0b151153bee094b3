"""The programming model: `Actor` and its context, method declarations, and persistent state.

Code that schedules or routes calls belongs in `runtime` or `client`.
"""
