"""Executable reference models that share no code with the implementation.

Suggested reading order:

    leases      how long a host may serve, and how long a leader waits
    ring        Dapr's consistent hashing
    slots       slot assignment
    deltas      incremental table updates
    membership  the replicated state machine
    barrier     rounds of lock, update, unlock
    exclusive   slot handoff between hosts
    lending     what an agent lends to its service, and when it may release a shard
    actors      turn scheduling within one host
    turns       what a turn commits to the state store
    stores      which placement cluster a state store serves
    identity    which cluster a host or router belongs to
    drains      which hosts may be drained automatically
    balancing   what a swap of slots may change
    history     which hosts have vanished

The models favor clarity over speed: where the implementation keeps an index, a model rescans everything. Tests, mostly
in tests/properties/reference, run code and model side by side and compare them. Functions with CamelCase names check
properties, most of which are listed in spec/README.md.
"""
