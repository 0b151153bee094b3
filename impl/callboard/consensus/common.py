"""Helpers shared by all engines for applying commands and publishing leadership changes."""

import logging

from callboard.consensus.interface import Leadership, LeadershipObserver, StateMachine

logger = logging.getLogger(__name__)


def apply_safely(state_machine: StateMachine, index: int, command: bytes) -> object:
    """Apply a committed command and return its result or exception. Either way, the entry counts as applied."""
    try:
        return state_machine.apply(index, command)
    except Exception as error:
        logger.exception("the state machine raised at log position %d; the position counts as applied", index)
        return error


class LeadershipFeed:
    """Keeps the newest `Leadership`, and reports changes to observers."""

    def __init__(self) -> None:
        self.current = Leadership(leader=None, term=0, is_local=False)
        self._observers: list[LeadershipObserver] = []

    def observe(self, observer: LeadershipObserver) -> None:
        """Call `observer` on every later change."""
        self._observers.append(observer)

    def publish(self, leadership: Leadership) -> None:
        """Update the leadership and notify observers if it changed. Observer exceptions are logged."""
        if leadership == self.current:
            return
        self.current = leadership
        for observer in tuple(self._observers):
            try:
                observer(leadership)
            except Exception:
                logger.exception("a leadership observer raised")
