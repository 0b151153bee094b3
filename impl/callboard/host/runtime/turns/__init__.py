"""Runs turns. Start with `executor`, which decides what runs next, and `runner`, which runs it."""
