"""Proofs for any number of hosts: z3 shows that lemmas of a TLA+ module are kept by each of its actions.

The modules themselves are read (`reading`), so there is no second version of them. tla/Proofs.md shows
how, and `harness.proof.theorems` has callboard's proofs.
"""
