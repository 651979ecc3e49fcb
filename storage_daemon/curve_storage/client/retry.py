"""The retry policy for data-plane requests: what to do after each error, and how long to back off."""

from __future__ import annotations

import random
from enum import Enum

from curve_storage import errors
from curve_storage.errors import CurveError


class RetryDecision(Enum):
    """What the client does after a failed attempt."""

    # Another member of the copyset is the leader: resend the request there.
    REDIRECT = "redirect"
    # The member is unresponsive or does not host the copyset: search for the leader.
    SEARCH = "search"
    # The server is out of space or overloaded: back off and retry.
    WAIT = "wait"
    # A snapshot was taken: resend the request at once with the new snapshot sequence number.
    REPEAT = "repeat"
    # The token was rejected: renew it and retry.
    AUTHENTICATE = "authenticate"
    # Another writer has taken over: stop all I/O.
    FENCED = "fenced"
    # Retrying cannot help: return the error to the caller.
    FAIL = "fail"


def classify_error(error: CurveError) -> RetryDecision:
    """Decide how to handle the error of a data-plane request.

    Unexpected errors are retried, because an application must never see an I/O error while a quorum is healthy.
    """
    match error:
        case errors.NotLeader():
            return RetryDecision.REDIRECT
        case errors.StoreReadOnly():
            return RetryDecision.WAIT
        case errors.OldSequence():
            return RetryDecision.REPEAT
        case errors.Fenced():
            return RetryDecision.FENCED
        case errors.Unauthenticated():
            return RetryDecision.AUTHENTICATE
        case errors.ChunkNotExist() | errors.InvalidArgument() | errors.PermissionDenied():
            return RetryDecision.FAIL
        case errors.Corruption() | errors.Unimplemented() | errors.Cancelled() | errors.SnapshotGone():
            return RetryDecision.FAIL
        case errors.Unavailable() | errors.DeadlineExceeded() | errors.NotFound() | errors.DiskFailed():
            return RetryDecision.SEARCH
        case _:
            return RetryDecision.WAIT


class Backoff:
    """Exponential backoff from `first` to `cap` seconds, with ±20% jitter so that clients do not retry in step."""

    def __init__(self, first: float = 0.01, cap: float = 1.0, *, rng: random.Random | None = None) -> None:
        self._first = first
        self._cap = cap
        self._rng = rng
        self.attempts = 0

    def next(self) -> float:
        delay = min(self._cap, self._first * 2.0 ** min(self.attempts, 30))
        self.attempts += 1
        # Most requests never retry, and seeding a generator costs more than a small request.
        self._rng = self._rng or random.Random()
        return delay * self._rng.uniform(0.8, 1.2)

    def reset(self) -> None:
        self.attempts = 0
