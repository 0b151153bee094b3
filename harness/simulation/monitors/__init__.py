"""Checks that the environment calls as events happen, such as an applied entry or a sync."""
