"""Limits how fast a client repeats calls to a host that does not serve them."""

from attrs import define

RETRIES_PER_S = 1_000
RETRIES_PER_SUCCESS = 2


@define
class RetryBudget:
    """A token bucket for one host. It holds one second of retries. Successes refill it, so a backlog clears quickly."""

    _refilled_ms: int = 0
    _tokens: float = RETRIES_PER_S

    def try_spend(self, now_ms: int) -> bool:
        """Take the token for one retry, if there is one."""
        self._tokens = min(RETRIES_PER_S, self._tokens + max(0, now_ms - self._refilled_ms) * RETRIES_PER_S / 1000)
        self._refilled_ms = now_ms
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True

    def record_success(self) -> None:
        """Credit a retry that was served."""
        self._tokens += RETRIES_PER_SUCCESS
