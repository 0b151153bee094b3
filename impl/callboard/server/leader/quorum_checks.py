"""Leadership checks: a leader asks a quorum whether it still leads, by an entry in the log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from callboard.consensus.interface import ProposalError
from callboard.core.state.commands import ConfirmEpoch
from callboard.core.state.records import ResultCode
from callboard.server.leader.proposer import Proposer


class QuorumChecks:
    """The checks of one epoch. One entry answers all requests that came before it was proposed. Later requests wait for
    the next entry, because this one may have committed before they came, and proves nothing about the time since."""

    def __init__(self, proposer: Proposer, epoch: int, on_deposed: Callable[[str], None]) -> None:
        self._proposer = proposer
        self._epoch = epoch
        self._on_deposed = on_deposed
        self._waiting: list[Callable[[bool], None]] = []
        self._running: asyncio.Task[None] | None = None

    def request(self, reply: Callable[[bool], None]) -> None:
        """Call `reply` with whether an entry proposed from now on committed in this epoch."""
        self._waiting.append(reply)
        if self._running is None:
            self._running = asyncio.ensure_future(self._run())

    def close(self) -> None:
        """Answer nobody any more."""
        self._waiting.clear()
        if self._running is not None:
            self._running.cancel()

    async def _run(self) -> None:
        try:
            while self._waiting:
                asked, self._waiting = self._waiting, []
                confirmed = await self._confirm()
                for reply in asked:
                    reply(confirmed)
        finally:
            self._running = None

    async def _confirm(self) -> bool:
        try:
            result = await self._proposer.propose_unprotected(ConfirmEpoch(self._epoch))
        except ProposalError:  # the proposer has logged it
            return False
        if result.code is ResultCode.STALE_EPOCH:
            self._on_deposed(result.detail)
        return result.code is ResultCode.OK
