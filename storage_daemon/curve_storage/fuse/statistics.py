"""Counters and latency histograms of a FUSE or NBD session, cheap enough to update for every request."""

from curve_storage.telemetry.latencies import Latencies


class RequestStatistics(Latencies):
    """A latency histogram that also tracks the bytes transferred."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        super().__init__()
        self.bytes = 0

    def record(self, seconds: float, size: int) -> None:
        """Record a completed request that took `seconds` and transferred `size` bytes."""
        self.observe(seconds)
        self.bytes += size

    @property
    def total(self) -> int:
        return sum(self.counts)


class SessionStatistics:
    """The request statistics of one session.

    Attributes:
        reads: Completed reads.
        writes: Completed writes.
        others: Completed requests of all other kinds.
        by_opcode: The number of requests in `others`, by FUSE opcode.
        errors: The number of requests that failed with an unexpected errno.
        resent: The number of requests that the kernel resent after a takeover.
    """

    __slots__ = ("by_opcode", "errors", "others", "reads", "resent", "writes")

    def __init__(self) -> None:
        self.reads = RequestStatistics()
        self.writes = RequestStatistics()
        self.others = RequestStatistics()
        self.by_opcode: dict[int, int] = {}
        self.errors = 0
        self.resent = 0
