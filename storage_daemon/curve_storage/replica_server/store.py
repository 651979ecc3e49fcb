"""The interface through which the heartbeat loop inspects and maintains a server's disk."""

from dataclasses import dataclass
from typing import Protocol

from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """The state of the disk for one heartbeat.

    `message` explains an abnormal `state`. `capacity` and `used` are in bytes. Rates are per second since the previous
    heartbeat. `format_percent` is the progress of a chunkserver's preallocation of chunk files.
    """

    state: mds_pb2.DiskState.ValueType
    message: str
    capacity: int
    used: int
    format_percent: int = 100
    read_iops: int = 0
    write_iops: int = 0
    read_bps: int = 0
    write_bps: int = 0
    # The volumes with bad blocks of which this disk has the only replica.
    damaged_volumes: tuple[int, ...] = ()


class ReplicaStore(Protocol):
    """The storage of one server, as implemented by the chunkserver and the metaserver."""

    def usage(self) -> DiskUsage:
        """Return the current disk usage. This is called for every heartbeat and must be cheap."""
        ...

    async def housekeeping(self) -> None:
        """Check free space and recycle removed replicas. This is called once per second.

        DiskFailed is fatal. After any other CurveError, the next call tries again.
        """
        ...

    def failed(self, error: CurveError) -> None:
        """Handle an error after which the disk can no longer be trusted."""
        ...
