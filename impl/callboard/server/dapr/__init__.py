"""The placement service for Dapr sidecars: all that callboard has for Dapr, from the rounds of a table to Sentry."""
