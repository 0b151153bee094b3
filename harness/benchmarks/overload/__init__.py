"""The overload benchmark: throughput and goodput of one host against offered load."""
