"""Store on this disk the version of the MDS's metadata that the server last received, to detect a rollback.

The version is a `MetadataMark`: the cluster ID, the random ID of an MDS leader's term, and a *stamp*, a counter that
rises as the metadata changes. The server sends it back in its heartbeats, which reveals an MDS that runs on older
metadata (see `curve_storage.mds.topology.metadata_version`). Only the MDS compares versions, and it sends one only once
enough servers have confirmed its metadata. This module therefore stores any version that differs from the last.

The mark's fields `chunkservers` and `pools` are bitmaps of the IDs that existed at that version. A restore of the
metadata learns from them what was added after its backup, and from `retired` and `deleted_pools` what was removed.
`shapes` has each pool's numbers of replicas, zones and copysets.

The file also holds three values that the next start needs:

- The MDS's last known time, because no MDS may be available then.
- The Raft election timeout, because leases based on it may still be running.
- `kept_ms`, which serves the opposite check: it reveals to the MDS that this disk has been rolled back.
"""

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
"""Milliseconds between updates of the MDS's time as stored on disk. Tokens are valid for longer than this."""

log = logs.get("metadata_version")


class MetadataVersionFile:
    """The file with the metadata version, and its values in memory. It is written in a thread of the executor `io`."""

    def __init__(self, path: Path, io: Executor) -> None:
        """Load the last MDS metadata version that this server has seen from `path`. Raises OSError.

        A damaged file counts as empty, since other servers remember the version too.
        """
        self._path = path
        self._io = io
        self.stored = mds_pb2.MetadataMark()
        self.now_ms = 0
        """The MDS's last stored Unix time in milliseconds, or 0 if it is unknown."""
        self.kept_ms = 0
        """A counter in milliseconds that dates this disk's content, so that the MDS notices a restored copy of it.

        It adds up the forward steps of `now_ms`: if that is 100, 40 and then 50, this is 100, 100 and 110. The MDS
        remembers the value from heartbeats, and rejects a registration that has a much lower one, which only an old
        copy of the disk can have. See `mds.topology.disk_rollback`.
        """
        self.pending_registrations = 0
        """The number of registrations that the MDS has not accepted. While there are any, `kept_ms` stands still.

        Heartbeats run at the same time, and their replies would advance `kept_ms` to the present. A rolled-back disk
        would then pass its next registration. A healthy disk could fail a delayed one, which still has the old value.
        """
        self.election_timeout_ms = 0
        """The election timeout to store. Initially it is that of the previous process, or 0 if that is unknown."""
        self._writing = False
        try:
            body = mirrored_file.decode(path.read_bytes())
            self.stored = mds_pb2.MetadataMark(
                cluster_id=body["cluster"], term=body["term"], stamp=body["stamp"],
                chunkservers=bytes.fromhex(body.get("chunkservers", "")), pools=bytes.fromhex(body.get("pools", "")),
                retired=bytes.fromhex(body.get("retired", "")),
                deleted_pools=bytes.fromhex(body.get("deleted_pools", "")),
                shapes=[mds_pb2.PoolShape(**each) for each in body.get("shapes", ())],
            )  # fmt: skip
            self.now_ms = int(body.get("now_ms", 0))
            self.kept_ms = int(body.get("kept_ms", self.now_ms))
            self.election_timeout_ms = int(body.get("election_timeout_ms", 0))
        except FileNotFoundError:
            pass
        except (ValueError, KeyError, TypeError) as error:
            log.warning("the stored metadata version is unreadable; waiting for the MDS to send it", error=str(error))
        self._stored_timeout_ms = self.election_timeout_ms
        """The election timeout that the file has now."""

    def needs_update(self, received: mds_pb2.MetadataMark, now_ms: int = 0) -> bool:
        """Return whether to rewrite the file, given the metadata version and the time in the MDS's heartbeat reply.

        The result is False while a write is in progress, and if the reply has no version.
        """
        if self._writing or not received.term:
            return False
        if received != self.stored or self.election_timeout_ms != self._stored_timeout_ms:
            return True
        may_update_time = now_ms != 0 and not self.pending_registrations
        return may_update_time and abs(now_ms - self.now_ms) >= _TIME_UPDATE_INTERVAL_MS

    async def store(self, received: mds_pb2.MetadataMark, now_ms: int = 0) -> None:
        """Durably store the metadata version and the time received from the MDS, unless the file system is full.

        Raises DiskFailed.
        """
        self._writing = True
        if self.pending_registrations or not now_ms:
            # Keep the stored time, and with it `kept_ms`.
            now_ms = self.now_ms
        kept_ms = self.kept_ms + max(0, now_ms - self.now_ms)
        timeout_ms = self.election_timeout_ms
        data = mirrored_file.encode(
            {
                "cluster": received.cluster_id, "term": received.term, "stamp": received.stamp, "now_ms": now_ms,
                "kept_ms": kept_ms, "election_timeout_ms": timeout_ms,
                "chunkservers": received.chunkservers.hex(), "pools": received.pools.hex(),
                "retired": received.retired.hex(), "deleted_pools": received.deleted_pools.hex(),
                "shapes": [
                    {"id": each.id, "replicas": each.replicas, "zones": each.zones, "copysets": each.copysets}
                    for each in received.shapes
                ],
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
        self.stored = received
        self.now_ms = now_ms
        self.kept_ms = kept_ms
        self._stored_timeout_ms = timeout_ms
