"""The replicated state: commands, what each does to it, and its encoding. Every replica computes the same."""
