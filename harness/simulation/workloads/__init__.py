"""What runs on a simulated cluster: actors, their callers, owned keys and operators."""
