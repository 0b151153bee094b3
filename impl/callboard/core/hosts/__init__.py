"""The protocol between the leader and Python hosts: its messages and a state machine for each side."""
