"""The `StateStore` interface, its memory, SQLite and PostgreSQL implementations, and store ownership."""
