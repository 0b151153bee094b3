"""The deterministic replicated state machine: its records, commands and encodings.

Start with `commands`, and with `apply` in `membership`. It passes the commands for hosts and agents to
`slot_membership`, where `slot_assignment` chooses the owners, and `handoff` gives each new one its fencing token and
the former owners to wait for. `loans` returns slots to a host that comes back, and `owner_history` records the past.
`sidecar_membership` is the counterpart for Dapr.
"""
