"""Jobs that write their results exactly once."""

from typing import Any, ClassVar

from callboard.host import Actor, PostgresStore, method, persistent

TABLE = "CREATE TABLE result (job TEXT)"
"""The table deliberately has no unique key, which would hide duplicate runs."""


class Job(Actor):
    """A job triggered by a reminder."""

    done = persistent(bool)
    pool: ClassVar[Any]

    @method
    async def submit(self, due_ms: int) -> None:
        """Schedule the job unless it has already run. Safe to retry."""
        if not self.done:
            await self.context.remind("run", due_ms=due_ms)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        """Write the result, save the state and end the reminder, in one transaction."""
        async with self.pool.acquire() as connection, connection.transaction():
            await connection.execute("INSERT INTO result VALUES ($1)", self.context.actor_id)
            self.done = True
            await connection.execute(PostgresStore.finish(self.context))
