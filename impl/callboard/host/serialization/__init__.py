"""Encodes arguments, results and state by their type annotations, and checks that they survive a round trip."""
