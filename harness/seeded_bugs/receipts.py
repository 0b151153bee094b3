"""Seeded bugs in the receipts of idempotent calls."""

from functools import partial
from typing import Any

import msgspec
import pytest

from callboard.host.actor.definition import Method
from callboard.host.common.errors import ActorFailedError
from callboard.host.common.idempotency import KEY_ARGUMENT, decode_parts
from callboard.host.runtime.activations.activation import SWEEP_TIMER
from callboard.host.runtime.transactions.receipts import Receipts, _Recent
from callboard.host.runtime.turns.keyed_calls import KeyedCall, _Sweeper
from callboard.host.stores.base import TIME_MAX_MS
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("CallsApplyOnce", "AnswersAreTrue", needs=Scope.CLUSTER)
def receipts_are_not_looked_up(patched: pytest.MonkeyPatch) -> None:
    """The host takes every key for a new one."""
    patched.setattr(_Recent, "add", lambda *_: False)


@bug("AnswersAreTrue", needs=Scope.CLUSTER)
def exceptions_leave_no_receipt(patched: pytest.MonkeyPatch) -> None:
    """The caller gets an idempotent method's exception as its answer, but the key stays free."""

    async def reply(self: KeyedCall, failed: ActorFailedError) -> None:
        self.stop_caller(failed)

    patched.setattr(KeyedCall, "store_failure", reply)


@bug("CallsApplyOnce", "AnswersAreTrue", needs=Scope.CLUSTER)
def receipts_are_swept_early(patched: pytest.MonkeyPatch) -> None:
    """A sweep follows a new receipt after a second, and removes it whatever its expiry."""

    def schedule(self: _Sweeper, _after_ms: int) -> None:
        self._start_timer(self._activation, SWEEP_TIMER, partial(self._sweep, TIME_MAX_MS), 1_000, None)

    patched.setattr(_Sweeper, "_schedule", schedule)
    patched.setattr(Receipts, "read_sweep_time_ms", lambda _: TIME_MAX_MS)


@bug("RetriesPayOnce", needs=Scope.CLUSTER)
def receipts_are_not_renewed(patched: pytest.MonkeyPatch) -> None:
    """A receipt expires while the turn that has caused it is still being retried."""

    async def skip(*_: object) -> None: ...

    patched.setattr(KeyedCall, "_renew", skip)


@bug("CallsApplyOnce", needs=Scope.CLUSTER)
def keys_are_ignored(patched: pytest.MonkeyPatch) -> None:
    """A host runs a call without its key if the method is not idempotent."""
    decode = Method.decode_arguments

    def decode_without_key(self: Method, payload: bytes) -> dict[str, Any]:
        parts = {name: each for name, each in decode_parts(payload).items() if self.keep_ms or name != KEY_ARGUMENT}
        return decode(self, msgspec.msgpack.encode(parts))

    patched.setattr(Method, "decode_arguments", decode_without_key)
