"""Runs actors on their owner: admission, activations, turns, handoff, timers and reminders.

`runtime.Runtime` assembles these parts. `driver` runs the placement protocol whose decisions they apply.
"""
