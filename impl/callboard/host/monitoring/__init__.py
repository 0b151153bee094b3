"""What a host reports about itself: to the leader, to `callboard doctor` and to Prometheus."""
