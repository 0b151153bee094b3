"""Fault-injection suite: runs real processes behind proxies, records a history, then checks it."""
