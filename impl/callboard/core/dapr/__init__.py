"""The protocol between the leader and Dapr sidecars: rounds of lock, update and unlock, and Dapr's ring."""
