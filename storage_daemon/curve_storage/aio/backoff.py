"""The delays between the attempts of a retry loop."""

import random


class Backoff:
    """Exponential backoff from `first` to `cap` seconds, with ±20% jitter so that clients do not retry in step.

    Attributes:
        attempts: The number of delays that have been returned since the last reset.
    """

    def __init__(self, first: float, cap: float) -> None:
        self._first = first
        self._cap = cap
        self.attempts = 0

    def next(self) -> float:
        """Return the seconds to wait before the next attempt."""
        delay = min(self._cap, self._first * 2.0 ** min(self.attempts, 30))
        self.attempts += 1
        return delay * random.uniform(0.8, 1.2)

    def reset(self) -> None:
        self.attempts = 0
