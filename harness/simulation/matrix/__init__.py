"""The fault matrix: measures how a simulated cluster recovers from each gray failure. See README.md."""
