"""Routes each incoming call to its activation, waiting for the slot's grant if necessary."""
