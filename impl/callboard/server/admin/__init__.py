"""The admin API: queries, changes and restores that operators request."""
