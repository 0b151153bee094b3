"""Pure state machines without clocks, randomness or I/O. Callers pass in the time and execute the returned effects."""
