"""The live actors of a host, and the grants under which they run."""
