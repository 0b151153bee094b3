"""Repository tooling behind the make targets: check runners, code generation, documentation and packaging."""
