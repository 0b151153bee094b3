"""Reference models in plain Python, for readers. They share no code with the implementation, and import nothing of it.

Read them in this order:

    leases       how long a host may serve, and how long a leader waits
    ring         which host Dapr's consistent hash names
    slots        which host owns which slot of a native table
    deltas       tables on the wire
    membership   what the replicated log makes of commands
    barrier      rounds of lock, update, unlock
    exclusive    how a slot changes hands
    actors       turns of actors in one host
    turns        what a turn commits to the state store
    stores       which placement cluster a state store serves
    identity     which cluster a host or router belongs to
    drains       which hosts may be drained automatically
    history      which hosts have vanished

The models are slow on purpose: where the implementation keeps an index, a model looks at everything again. Tests, most
of them in tests/properties/reference, run code and model side by side and compare them. Functions with capital letters
state properties, most of them those of spec/README.md.
"""
