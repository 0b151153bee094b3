"""A page that steps through models of the specification in a browser: ``python -m harness.modelcheck.explore``.

All states in it were written by TLC.
"""
