"""Inductive safety proofs for any number of hosts: z3 checks that every action preserves a module's lemmas.

`evaluator` translates the TLA+ source directly, so there is no second copy to maintain. `theorems` defines callboard's
proofs, and tla/Proofs.md explains them.
"""
