"""The deterministic replicated state machine: its records, commands and encodings."""
