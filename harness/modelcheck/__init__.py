"""Runs the TLC model checker on tla/ and compares each result with the expected one.

Run `python -m harness.modelcheck`. README.md in this directory explains the output.
"""
