"""Copies of request statistics, in the form in which a data process reports them to the volume host.

Processes of other versions read these structs. See `volumehost.ipc.messages` for the rules that follow from that.
"""

from typing import Self

import msgspec

from curve_storage.fuse.statistics import RequestStatistics, SessionStatistics


class RequestSummary(msgspec.Struct):
    """The completed requests of one kind.

    Attributes:
        counts: Their number in each latency bucket, or an empty list if nothing was reported.
        seconds: The sum of their durations.
        bytes: The data that they have transferred.
    """

    counts: list[int] = []
    seconds: float = 0.0
    bytes: int = 0

    @classmethod
    def of(cls, statistics: RequestStatistics) -> Self:
        return cls(counts=list(statistics.counts), seconds=statistics.seconds, bytes=statistics.bytes)


class SessionSummary(msgspec.Struct):
    """The requests of one session. The attributes are those of `SessionStatistics`."""

    reads: RequestSummary = msgspec.field(default_factory=RequestSummary)
    writes: RequestSummary = msgspec.field(default_factory=RequestSummary)
    others: RequestSummary = msgspec.field(default_factory=RequestSummary)
    errors: int = 0
    resent: int = 0

    @classmethod
    def of(cls, statistics: SessionStatistics) -> Self:
        return cls(
            reads=RequestSummary.of(statistics.reads),
            writes=RequestSummary.of(statistics.writes),
            others=RequestSummary.of(statistics.others),
            errors=statistics.errors,
            resent=statistics.resent,
        )
