"""Tests of real deployments: networks, Kubernetes and operational procedures."""
