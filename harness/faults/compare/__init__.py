"""`make compare`: the same faults against each policy and Dapr's placement service. See README.md."""
