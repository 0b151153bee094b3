"""Admission control, and the measurements of CPU time, store latency and event loop stalls."""
