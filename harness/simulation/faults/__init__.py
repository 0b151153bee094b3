"""The faults that a plan can inject into a simulated cluster."""
