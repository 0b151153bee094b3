"""A process's side of the placement service: a router's table watch, and a host's membership."""
