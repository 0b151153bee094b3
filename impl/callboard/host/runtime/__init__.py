"""Runs actors on their owner.

`runtime.Runtime` assembles the parts, and passes the placement protocol's decisions to them. Each layer imports only
later ones: `context` and `handoff`, `reminders` and `owned`, `messages`, `calls`, `turns`, `load`, `activations`.
"""
