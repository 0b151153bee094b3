"""`PostgresStore`, for hosts on several machines. Importing this package does not need asyncpg; connecting does."""
