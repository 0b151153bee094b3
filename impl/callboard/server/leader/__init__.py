"""Work that only the leader does: epochs, proposals, quorum checks and feature level upgrades."""
