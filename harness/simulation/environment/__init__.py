"""The simulated cluster: its processes, network, disks and state store. `World` holds them together."""
