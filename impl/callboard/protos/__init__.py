"""Wire contracts, generated from spec/protos by `python -m harness.tools.protos`."""
