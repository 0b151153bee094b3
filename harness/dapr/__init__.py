"""Simulated Dapr sidecars: what daprd 1.16 and 1.18 do at the placement protocol, without their applications.

* `tables`: reading tables, independent of callboard's own code.
* `events`, `protocol`, `modern`, `heartbeat`: the sidecar as a pure state machine, handle(event, now) -> effects.
* `checks`: what every sidecar checks of the orders that it gets.
* `shell`: the same on streams.

What is not simulated: calls between actors, reminders, mTLS, app health.
"""
