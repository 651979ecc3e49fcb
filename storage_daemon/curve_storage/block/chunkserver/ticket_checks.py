"""The checks that read tickets and write tickets have in common, and the metric of their refusals."""

from typing import Final

from curve_storage.clock import Clock
from curve_storage.errors import PermissionDenied
from curve_storage.telemetry import metrics
from curve_storage.wire import tickets
from curve_storage.wire.server import Server
from curve_storage.wire.token import Keyring

REFUSED_TICKETS: Final = metrics.counter(
    "curve_chunkserver_refused_tickets_total",
    "Direct reads and writes of mounts that were refused, by reason",
    ("reason",),
)


class TicketChecks:
    """Checks the expiry of the tickets that `server` receives for one operation, and builds the errors to refuse them.

    Args:
        operation: "read" or "write", for the errors.
        remedy: What a mount should do after a refusal.

    Attributes:
        keyring: The keys with which tickets are signed, or None in a cluster without tokens.
    """

    def __init__(self, server: Server, operation: str, remedy: str) -> None:
        self.keyring: Keyring | None = None if server.verifier is None else server.verifier.keyring
        self._clock: Clock = server.clock
        self._operation = operation
        self._remedy = remedy

    def check_expiry(self, expires: float) -> None:
        """Raise PermissionDenied unless a ticket that expires at this cluster time is valid now."""
        # Without tokens, anyone may read and write, and this server's clock does not follow the cluster's.
        if self.keyring is not None and not tickets.is_current(expires, self._clock.wall()):
            raise self.refusal("expired", "the ticket has expired, or is valid for longer than a ticket may be")

    def refusal(self, reason: str, cause: str) -> PermissionDenied:
        """Count a refused ticket under the metric's label `reason`, and return the error to raise."""
        REFUSED_TICKETS.labels(reason).inc()
        return PermissionDenied(f"{self._operation} refused: {cause}", todo=self._remedy)
