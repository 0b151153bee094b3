"""Builds a web page for stepping through TLC-generated states: `python -m harness.modelcheck.explore`."""
