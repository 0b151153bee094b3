"""One run of code that can run twice: an idempotent or read-only method, a message's method or a reminder's handler.

One rule applies to it, and to the asyncio tasks and threads that it starts, even once it has ended. Each call needs a
key, `idempotency_key=None` or a read-only callee, and a message or reminder saves early only if it says that it resumes.
"""

from attrs import define


@define(eq=False)
class Attempt:
    """What the `Scope` of such a run knows about it."""

    is_delivery: bool = False
    """It is a message's or a reminder's, so it runs again even after it has saved."""
