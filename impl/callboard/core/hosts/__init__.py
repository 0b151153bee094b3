"""The protocol between the leader and native hosts: messages, and both sides as state machines."""
