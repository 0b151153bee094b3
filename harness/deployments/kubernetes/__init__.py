"""Runs the manifests and procedures of the guide on a Kubernetes cluster."""
