"""Measures how long owned keys stop during a rolling deploy."""
