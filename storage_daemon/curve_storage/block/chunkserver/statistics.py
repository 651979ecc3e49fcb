"""Counters and latencies of chunk I/O, for Prometheus and for the rates in heartbeats."""

from dataclasses import dataclass
from typing import Final

from curve_storage.telemetry import metrics
from curve_storage.telemetry.latencies import latencies

_reads, _writes = latencies(
    "curve_chunkserver_io_seconds",
    "Time from receiving a chunk request to replying, by operation",
    "operation",
    "read",
    "write",
)
_bytes: Final = metrics.counter(
    "curve_chunkserver_io_bytes", "Payload bytes of answered requests, by operation", ("operation",)
)


@dataclass(frozen=True, slots=True)
class Rates:
    """Operations and bytes per second since the previous call to `IoStatistics.rates`."""

    read_iops: int = 0
    write_iops: int = 0
    read_bps: int = 0
    write_bps: int = 0


@dataclass(frozen=True, slots=True)
class _Sample:
    """The values of the counters at a monotonic time."""

    time: float
    reads: int
    writes: int
    bytes_read: int
    bytes_written: int


class IoStatistics:
    """The cumulative read and write counters of a chunkserver."""

    def __init__(self) -> None:
        self._read_bytes = _bytes.labels("read").inc
        self._write_bytes = _bytes.labels("write").inc
        self.reads = self.writes = self.bytes_read = self.bytes_written = 0
        self._last: _Sample | None = None

    def record_read(self, length: int, seconds: float, count: int) -> None:
        """Record `count` reads of `length` bytes in total that were answered together after `seconds`."""
        self.reads += count
        self.bytes_read += length
        _reads.observe(seconds, count)

    def record_write(self, length: int, seconds: float, count: int) -> None:
        """Record `count` writes of `length` bytes in total that were answered together after `seconds`."""
        self.writes += count
        self.bytes_written += length
        _writes.observe(seconds, count)

    def rates(self, now: float) -> Rates:
        """Return the rates since the previous call, given the monotonic time `now`.

        This runs for every heartbeat and also updates the Prometheus byte counters, which are too expensive to update
        for each request.
        """
        last = self._last
        self._last = _Sample(now, self.reads, self.writes, self.bytes_read, self.bytes_written)
        self._read_bytes(self.bytes_read - (last.bytes_read if last else 0))
        self._write_bytes(self.bytes_written - (last.bytes_written if last else 0))
        if last is None or now <= last.time:
            return Rates()
        seconds = now - last.time
        return Rates(
            read_iops=int((self.reads - last.reads) / seconds),
            write_iops=int((self.writes - last.writes) / seconds),
            read_bps=int((self.bytes_read - last.bytes_read) / seconds),
            write_bps=int((self.bytes_written - last.bytes_written) / seconds),
        )
