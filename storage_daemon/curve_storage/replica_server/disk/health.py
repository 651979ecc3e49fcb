"""Track whether the server's disk is healthy, full or failed.

The *store* here is the data directory of a chunkserver or metaserver, and not an object store.
"""

from collections.abc import Callable
from pathlib import Path

from curve_storage.errors import CurveError, StoreReadOnly
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs

PROBE = "space-probe"
_PROBE_SIZE = 1 << 20

log = logs.get("disk")


class DiskHealth:
    """Tracks whether a server's disk is healthy, full or failed.

    `on_failed` is called once, with the error after which the disk is no longer trusted.
    """

    def __init__(self, directory: Path, on_failed: Callable[[CurveError], None]) -> None:
        self._directory = directory
        self._on_failed = on_failed
        self._full_reason = ""
        """What has shown that the disk is full, or an empty string while it is not."""
        self.failure: CurveError | None = None

    def exhausted(self, reason: str) -> StoreReadOnly:
        """Start refusing writes because the disk has no space even for small files. Return the error to raise."""
        if not self._full_reason:
            log.error("the file system is full; the store is now read-only", reason=reason)
        self._full_reason = reason
        return self.store_read_only()

    def probe_free_space(self) -> None:
        """If writes are refused because the disk was full, write a test file, and allow them again on success."""
        if not self._full_reason:
            return
        probe = self._directory / PROBE
        try:
            write_atomic(probe, bytes(_PROBE_SIZE))
        except OSError as error:
            if error.errno not in NO_SPACE:
                self.failed(disk_failed(error, probe))
            return
        probe.unlink()
        self._full_reason = ""
        log.info("the file system has space again, the store is writable")

    def failed(self, error: CurveError) -> None:
        if self.failure is None:
            self.failure = error
            log.critical("exiting after a fatal error", error=str(error), code=error.code)
            self._on_failed(error)

    @property
    def read_only(self) -> bool:
        """Whether all writes must be refused because the file system is full."""
        return bool(self._full_reason)

    def store_read_only(self) -> StoreReadOnly:
        return StoreReadOnly(
            f"the store is read-only: the file system is full ({self._full_reason})",
            todo="Free space on that daemon's file system; it becomes writable again automatically",
        )

    def state(self) -> tuple[mds_pb2.DiskState.ValueType, str]:
        """Return the disk state for a heartbeat, and an explanation if it is not normal."""
        if self.failure is not None:
            return mds_pb2.DISK_STATE_ERROR, str(self.failure)
        if self._full_reason:
            return mds_pb2.DISK_STATE_FULL, str(self.store_read_only())
        return mds_pb2.DISK_STATE_NORMAL, ""
