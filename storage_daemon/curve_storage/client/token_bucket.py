"""Limit a rate with a token bucket."""


class TokenBucket:
    """A token bucket that can go into debt: a request larger than the burst is admitted and delays later ones.

    `rate` is in tokens per second, and 0 means unlimited. `burst` defaults to one second's worth of tokens.
    """

    def __init__(self, rate: float, now: float, burst: float | None = None) -> None:
        self.rate = rate
        self.burst = burst if burst is not None else rate
        self._tokens = self.burst
        self._refilled_at = now

    def take(self, amount: float, now: float) -> float:
        """Take `amount` tokens and return the seconds that the caller must wait. Callers are served in order."""
        if not self.rate:
            return 0.0
        self._tokens = min(self.burst, self._tokens + (now - self._refilled_at) * self.rate)
        self._refilled_at = now
        self._tokens -= amount
        return max(0.0, -self._tokens / self.rate)
