"""What a daemon's own part says of its disk, and does for it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2


@dataclass(frozen=True, slots=True)
class Usage:
    """For one heartbeat. message: why `state` is not normal; capacity, used: bytes; rates: per second, since the last
    one."""

    state: mds_pb2.DiskState.ValueType
    message: str
    capacity: int
    used: int
    format_percent: int = 100
    read_iops: int = 0
    write_iops: int = 0
    read_bps: int = 0
    write_bps: int = 0


class Store(Protocol):
    """Implemented by each kind of daemon."""

    def usage(self) -> Usage:
        """Asked at every beat: cheap."""
        ...

    async def housekeeping(self) -> None:
        """Once a second: a look at free space, removed replicas recycled. Raises DiskFailed, other CurveErrors for what
        can wait."""
        ...

    def failed(self, error: CurveError) -> None:
        """The disk is not to be trusted any more."""
        ...
