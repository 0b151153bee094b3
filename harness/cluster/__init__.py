"""Starts and controls real processes for tests: replicas, hosts, etcd and PostgreSQL, with their certificates."""
