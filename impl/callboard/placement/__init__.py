"""A process's side of the placement service: a host's membership, and a router's table watch.

It knows nothing of actors or state stores. Both the actor runtime (`callboard.host`) and the agent (`callboard.agent`)
build on it.
"""
