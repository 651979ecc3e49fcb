"""The newest mark of the MDS's metadata that this disk was told, kept on it: an MDS on older metadata is known by it
(see `curve_storage.mds.topology.metadata_version`). With it what the next start must know: the time of day that the MDS told, as none may
answer then, and the election timeout, as leases that were given by it may still run."""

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
_KEEP_TIME_EVERY = 600_000
"""Milliseconds: tokens are good for longer."""

log = logs.get("metadata_mark")


class MetadataMark:
    """io: threads for writing the file."""

    def __init__(self, path: Path, io: Executor) -> None:
        """A file that cannot be read shows nothing: the other chunkservers have theirs. Raises OSError."""
        self._path = path
        self._io = io
        self.shown = mds_pb2.MetadataMark()
        self.now_ms = 0
        """0: not known."""
        self.kept_ms = 0
        """The age of what is on this disk (`curve_storage.mds.topology.disk_rollback`): it begins as `now_ms`, and goes forward with
        that, but never back."""
        self.unjudged = 0
        """Registrations that show this age and are not answered yet. It stays until then: a newer one in heartbeats
        would hide that the disk was set back, or make a sound one look so when its registration comes late."""
        self.election_timeout_ms = 0
        """To be kept; at first what the last start has left, 0: not known."""
        self._writing = False
        try:
            body = mirrored_file.decode(path.read_bytes())
            self.shown = mds_pb2.MetadataMark(cluster_id=body["cluster"], term=body["term"], stamp=body["stamp"])
            self.now_ms = int(body.get("now_ms", 0))
            self.kept_ms = int(body.get("kept_ms", self.now_ms))
            self.election_timeout_ms = int(body.get("election_timeout_ms", 0))
        except FileNotFoundError:
            pass
        except (ValueError, KeyError, TypeError) as error:
            log.warning("the mark of the metadata is not readable, the MDS will tell a new one", error=str(error))
        self._kept_timeout_ms = self.election_timeout_ms

    def wants(self, told: mds_pb2.MetadataMark, now_ms: int = 0) -> bool:
        """Whether it is news, and the last news are on the disk. An MDS of an older version tells none."""
        late = bool(now_ms) and not self.unjudged and abs(now_ms - self.now_ms) >= _KEEP_TIME_EVERY
        late = late or self.election_timeout_ms != self._kept_timeout_ms
        return bool(told.term) and (told != self.shown or late) and not self._writing

    async def keep(self, told: mds_pb2.MetadataMark, now_ms: int = 0) -> None:
        """Durable when it returns, but for a full file system. Raises DiskFailed."""
        self._writing = True
        now_ms = self.now_ms if self.unjudged or not now_ms else now_ms
        kept_ms = self.kept_ms + max(0, now_ms - self.now_ms)
        timeout_ms = self.election_timeout_ms
        data = mirrored_file.encode(
            {
                "cluster": told.cluster_id, "term": told.term, "stamp": told.stamp, "now_ms": now_ms,
                "kept_ms": kept_ms, "election_timeout_ms": timeout_ms,
            }
        )  # fmt: skip
        try:
            await asyncio.get_running_loop().run_in_executor(self._io, lambda: write_atomic(self._path, data))
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise disk_failed(error, self._path) from error
            log.warning("the mark of the metadata is not stored", error=str(error))
            return
        finally:
            self._writing = False
        self.shown, self.now_ms, self.kept_ms, self._kept_timeout_ms = told, now_ms, kept_ms, timeout_ms
