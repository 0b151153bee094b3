"""Makes the turns of an activation atomic. Start with `transaction`."""
