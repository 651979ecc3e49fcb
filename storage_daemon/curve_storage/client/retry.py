"""The retry policy for data-plane requests: what to do after each error."""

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
        # The order matters, because some errors are special cases of later ones: this is an Unavailable.
        case errors.StoreReadOnly():
            return RetryDecision.WAIT
        case errors.OldSequence():
            return RetryDecision.REPEAT
        case errors.Fenced():
            return RetryDecision.FENCED
        case errors.Unauthenticated():
            return RetryDecision.AUTHENTICATE
        # The caller handles two of these: it returns zeros for ChunkNotExist, and asks for blocks that an instant
        # restore has not copied yet (NotRestored).
        case errors.ChunkNotExist() | errors.InvalidArgument() | errors.PermissionDenied() | errors.NotRestored():
            return RetryDecision.FAIL
        case errors.Corruption() | errors.Unimplemented() | errors.Cancelled() | errors.SnapshotGone():
            return RetryDecision.FAIL
        case errors.Unavailable() | errors.DeadlineExceeded() | errors.NotFound() | errors.DiskFailed():
            return RetryDecision.SEARCH
        case _:
            return RetryDecision.WAIT
