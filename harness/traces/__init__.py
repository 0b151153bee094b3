"""Trace validation: TLC checks recorded runs of the code against the specification. See README.md."""
