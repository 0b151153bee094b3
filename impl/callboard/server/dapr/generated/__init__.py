"""Generated from spec/protos by `python -m harness.tools.protos`; do not edit."""
