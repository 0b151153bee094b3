"""Names the turn that has stalled the event loop, in the log and for `callboard doctor`."""

from callboard.core.hosts.leases import BLOCKED_MS
from callboard.host.execution.turn import Turn
from callboard.placement.stalls import CAUSES, Stall, get_loop_stalls, is_gc_pause
from callboard.system import Clock
from callboard.util.logs import get_logger

log = get_logger(__name__)


def record_turn_stall(turn: Turn, clock: Clock, stall_ms: int) -> None:
    """Log and record that a step of a turn has just held the event loop."""
    stalls = get_loop_stalls()
    method = f"{turn.key.actor_type}.{turn.method}"
    if not is_gc_pause(clock, stall_ms):
        stalls.warn_of_blocking("a turn", method, turn=turn.name, ms=stall_ms)
        if stall_ms >= BLOCKED_MS:
            stalls.add(Stall(turn.timing.stepped_ms, stall_ms, "turn", method))
    elif stall_ms >= BLOCKED_MS:
        stalls.add(Stall(turn.timing.stepped_ms, stall_ms, "gc"))
        log.warning("the event loop stalled", during=turn.name, ms=stall_ms, cause=CAUSES["gc"])
