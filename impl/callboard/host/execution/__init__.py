"""What the running code belongs to: its `Turn` and its `Scope`. The runtime sets both, and actors and clients ask."""
