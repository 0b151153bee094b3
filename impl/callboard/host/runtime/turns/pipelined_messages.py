"""Decides whether a message to an actor under `Actor.pipeline_turns` runs, and what its sender's host is told.

That host may send *followers* behind a pair's first message, without waiting for it (tla/stores/DurableMessages.tla).
A follower names its predecessor, and runs only if the latest savepoint ends with that one. Otherwise its result is
`NOT_YET`, as is that of a message which was rolled back only because the store refused another turn's savepoint.
"""

import msgspec

from callboard.host.actor.envelopes import NOT_YET, WINDOW_MAX, WINDOW_MIN
from callboard.host.common.errors import ActorFailedError, MissingMessageError
from callboard.host.execution.turn import Phase, Turn, TurnMessage
from callboard.host.runtime.activations.activation import Activation
from callboard.host.runtime.transactions.pipelined_committer import PipelinedCommitter

_REFUSALS = frozenset(each.__name__ for each in PipelinedCommitter.REFUSALS)


# @spec: tla/stores/DurableMessages.tla::Admit
async def must_run(activation: Activation, turn: Turn, message: TurnMessage) -> bool:
    """Return whether the method of a message must run. A follower needs `is_next` again before it begins."""
    committer = activation.transaction.committer
    # Calls that keep exceeding a limit would roll back every message behind them, even those that would make room.
    if isinstance(committer, PipelinedCommitter) and committer.has_met_limit:
        await committer.wait_for_limits()
    if message.follows is not None:
        return is_next(activation, turn, message)
    if activation.mailbox.look_ahead is not None:
        await activation.mailbox.look_ahead.join(turn)
    return await committer.is_undelivered(message.id)


# @spec: tla/stores/DurableMessages.tla::Begin
def is_next(activation: Activation, turn: Turn, message: TurnMessage) -> bool:
    """Return whether the latest savepoint ends with the message that this one follows. If not, send it back."""
    committer = activation.transaction.committer
    if isinstance(committer, PipelinedCommitter) and committer.get_last_message(message.id.sender) == message.follows:
        return True
    turn.result = NOT_YET
    return False


def offer_window(activation: Activation, turn: Turn) -> bytes:
    """Return the result of a message that has run: how many more its sender's host may have in flight."""
    # The offers end when half of the room is taken, because all hosts may use theirs at the same time.
    mailbox, is_retry = activation.mailbox, turn.message is not None and turn.message.is_retry
    window = 0 if is_retry else (mailbox.messages_max - 2 * mailbox.messages) // 4
    return msgspec.msgpack.encode(min(max(window, WINDOW_MIN), WINDOW_MAX))


def excuse(activation: Activation, turn: Turn, failed: ActorFailedError) -> ActorFailedError | None:
    """Return the error for the sender's host, or give the turn a result if its message is not to blame."""
    committer = activation.transaction.committer
    if not isinstance(committer, PipelinedCommitter) or turn.phase is not Phase.SAVING:
        return failed
    if failed.error_type in _REFUSALS and committer.refused != turn.message:
        turn.result = NOT_YET
    elif failed.error_type == MissingMessageError.__name__:  # it was dropped, so nothing is left to deliver
        turn.result = b""
    else:
        return failed
    return None
