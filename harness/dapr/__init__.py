"""Simulated Dapr sidecars that speak the placement protocol of daprd 1.16 and 1.18.

* `tables`: a table parser that is independent of callboard's code.
* `events`, `protocol`, `modern`, `heartbeat`: the sidecar as a pure state machine, handle(event, now) -> effects.
* `checks`: invariants over the orders that sidecars receive.
* `shell`: the I/O layer, which connects the state machine to streams.

Applications, actor calls, reminders, mTLS and app health are not simulated. `daprd` runs real sidecars instead.
"""
