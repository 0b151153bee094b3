"""`callboard doctor`: collects reports from replicas and hosts, and applies diagnostic rules to them."""
