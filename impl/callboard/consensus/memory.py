"""The `memory` engine: a single in-process replica for tests and development.

It meets the contract in `callboard.consensus.interface` except for durability. Every engine starts with an empty log.
"""

import asyncio
from typing import Any, ClassVar, override

from attrs import frozen

from callboard.consensus.common import LeadershipFeed, apply_safely
from callboard.consensus.interface import (
    ApplyResult,
    EngineFailed,
    EngineLimits,
    EngineSettings,
    EngineStartError,
    EngineStatus,
    Leadership,
    LeadershipObserver,
    NotApplied,
    ReadFailed,
    StateMachine,
)


class MemoryEngine:
    """A single-replica `Engine` that is always the leader. `propose` applies commands without yielding."""

    def __init__(
        self, state_machine: StateMachine, *, replica_id: str = "memory", limits: EngineLimits | None = None
    ) -> None:
        self._state_machine = state_machine
        self.replica_id = replica_id
        self.limits = limits or EngineLimits()
        self._feed = LeadershipFeed()
        self._applied_index = 0
        self._started = False
        self._stopped = False

    def leadership(self) -> Leadership:
        """See `Engine.leadership`."""
        return self._feed.current

    def observe_leadership(self, observer: LeadershipObserver) -> None:
        """See `Engine.observe_leadership`."""
        self._feed.observe(observer)

    def set_eligible(self, eligible: bool) -> None:
        """Do nothing: no other replica could lead."""

    def status(self) -> EngineStatus:
        """See `Engine.status`."""
        return EngineStatus(
            engine="memory",
            replica_id=self.replica_id,
            leadership=self._feed.current,
            applied_index=self._applied_index,
            commit_index=self._applied_index,
            durable=False,
            peers_connected=(),
        )

    async def start(self) -> None:
        """Become the leader.

        Raises:
            EngineStartError: The engine was already started.
        """
        if self._started:
            raise EngineStartError("a memory engine starts only once: build a new one")
        self._started = True
        self._feed.publish(Leadership(leader=self.replica_id, term=1, is_local=True))

    async def stop(self) -> None:
        """Step down and reject further requests."""
        self._stopped = True
        self._feed.publish(Leadership(leader=None, term=1, is_local=False))

    async def wait_failed(self) -> EngineFailed:
        """Wait forever, because this engine cannot fail."""
        await asyncio.get_running_loop().create_future()
        raise AssertionError("unreachable: the future is never resolved")

    async def propose(self, command: bytes, *, timeout_ms: int) -> ApplyResult:  # noqa: ARG002 - never waits
        """Apply the command immediately. See `Engine.propose`."""
        if not self._running:
            raise NotApplied("the engine is not running")
        if len(command) > self.limits.command_bytes:
            raise NotApplied(f"the command has {len(command)} bytes, the limit is {self.limits.command_bytes}")
        self._applied_index += 1
        return ApplyResult(
            index=self._applied_index, result=apply_safely(self._state_machine, self._applied_index, command)
        )

    async def read_barrier(self, *, timeout_ms: int) -> int:  # noqa: ARG002 - never waits
        """Return the applied index. With one replica, reads are always linearizable."""
        if not self._running:
            raise ReadFailed("the engine is not running")
        return self._applied_index

    @property
    def _running(self) -> bool:
        return self._started and not self._stopped


@frozen
class MemorySettings(EngineSettings):
    """Settings for the memory engine. It adds no flags."""

    name: ClassVar[str] = "memory"
    durable: ClassVar[bool] = False

    def __attrs_post_init__(self) -> None:
        """Raise ValueError for more than one replica."""
        if len(self.peers) > 1:
            raise ValueError(f"the memory engine has one replica; --initial-cluster lists {len(self.peers)}")

    @override
    def build(self, replica_id: str, state_machine: StateMachine, **_: Any) -> MemoryEngine:
        return MemoryEngine(state_machine, replica_id=replica_id)
