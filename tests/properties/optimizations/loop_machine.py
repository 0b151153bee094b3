"""A base for state machines whose subject needs a running event loop."""

from collections.abc import Callable
from typing import Any

from hypothesis.stateful import RuleBasedStateMachine

from callboard.testing.virtual_time import VirtualLoop, advance, settle


class LoopMachine(RuleBasedStateMachine):
    """Owns a loop on virtual time, which runs only within `call` and `advance`."""

    def __init__(self) -> None:
        super().__init__()
        self.loop = VirtualLoop()

    def call[Result](self, function: Callable[..., Result], *arguments: Any, **named: Any) -> Result:
        """Call a function on the loop, and then run the callbacks that are due."""

        async def run() -> Result:
            result = function(*arguments, **named)
            await settle()
            return result

        return self.loop.run_until_complete(run())

    def advance(self, duration_ms: int) -> None:
        self.loop.run_until_complete(advance(duration_ms))

    def teardown(self) -> None:
        self.loop.close()
