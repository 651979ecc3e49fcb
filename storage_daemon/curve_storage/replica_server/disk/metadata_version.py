"""Store on this disk the newest version mark of the MDS's metadata that the server has received.

The mark reveals an MDS that runs on older metadata (see `curve_storage.mds.topology.metadata_version`). The file also
holds two values that the next start needs: the MDS's last known time, because no MDS may be available then, and the
election timeout, because leases based on it may still be running.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Executor
from pathlib import Path

from curve_storage.proto import mds_pb2
from curve_storage.replica_server.disk.errors import NO_SPACE, disk_failed
from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs

FILE = "metadata.json"
_TIME_UPDATE_INTERVAL_MS = 600_000
"""Milliseconds between updates of the stored time. Tokens are valid for longer than this."""

log = logs.get("metadata_version")


class MetadataVersionFile:
    """The content of the metadata version file, which is written on the executor `io`."""

    def __init__(self, path: Path, io: Executor) -> None:
        """Load the file. A damaged one counts as empty, since other servers have the mark too. Raises OSError."""
        self._path = path
        self._io = io
        self.stored = mds_pb2.MetadataMark()
        self.now_ms = 0
        """The MDS's last stored Unix time in milliseconds, or 0 if it is unknown."""
        self.kept_ms = 0
        """A timestamp of this disk's content, which reveals a rollback (see `mds.topology.disk_rollback`).

        It starts as `now_ms` and advances with it, but never goes back.
        """
        self.pending_registrations = 0
        """The number of unanswered registrations that carry `kept_ms`, which must not change until they are answered.

        A newer value in heartbeats would hide a rollback of this disk, or would make a healthy disk look rolled back if
        its registration arrived late.
        """
        self.election_timeout_ms = 0
        """The election timeout to store. Initially it is that of the previous process, or 0 if that is unknown."""
        self._writing = False
        try:
            body = mirrored_file.decode(path.read_bytes())
            self.stored = mds_pb2.MetadataMark(cluster_id=body["cluster"], term=body["term"], stamp=body["stamp"])
            self.now_ms = int(body.get("now_ms", 0))
            self.kept_ms = int(body.get("kept_ms", self.now_ms))
            self.election_timeout_ms = int(body.get("election_timeout_ms", 0))
        except FileNotFoundError:
            pass
        except (ValueError, KeyError, TypeError) as error:
            log.warning("the stored metadata version is unreadable; waiting for the MDS to send it", error=str(error))
        self._kept_timeout_ms = self.election_timeout_ms

    def needs_update(self, received: mds_pb2.MetadataMark, now_ms: int = 0) -> bool:
        """Return whether the file is out of date and not being written. An older MDS sends no mark at all."""
        late = bool(now_ms) and not self.pending_registrations and abs(now_ms - self.now_ms) >= _TIME_UPDATE_INTERVAL_MS
        late = late or self.election_timeout_ms != self._kept_timeout_ms
        return bool(received.term) and (received != self.stored or late) and not self._writing

    async def store(self, received: mds_pb2.MetadataMark, now_ms: int = 0) -> None:
        """Durably store the mark, unless the file system is full. Raises DiskFailed."""
        self._writing = True
        now_ms = self.now_ms if self.pending_registrations or not now_ms else now_ms
        kept_ms = self.kept_ms + max(0, now_ms - self.now_ms)
        timeout_ms = self.election_timeout_ms
        data = mirrored_file.encode(
            {
                "cluster": received.cluster_id, "term": received.term, "stamp": received.stamp, "now_ms": now_ms,
                "kept_ms": kept_ms, "election_timeout_ms": timeout_ms,
            }
        )  # fmt: skip
        try:
            await asyncio.get_running_loop().run_in_executor(self._io, lambda: write_atomic(self._path, data))
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise disk_failed(error, self._path) from error
            log.warning("failed to store the metadata version because the disk is full; will retry", error=str(error))
            return
        finally:
            self._writing = False
        self.stored, self.now_ms, self.kept_ms, self._kept_timeout_ms = received, now_ms, kept_ms, timeout_ms
