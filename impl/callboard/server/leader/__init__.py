"""Work that only the leader does: epochs, step-downs and feature level upgrades."""
