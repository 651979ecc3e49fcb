"""Report a disk failure just before the process exits: to the MDS, and in a file for the next process.

The event loop is blocked meanwhile, for at most half a second, so nothing more is acknowledged. Either way can fail:
the disk may refuse the file, or no MDS may be leading. If only the file is written, the next process includes the
failure in every heartbeat.
"""

from __future__ import annotations

import threading
from concurrent import futures
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from curve_storage import __version__
from curve_storage.clock import Clock
from curve_storage.config import TlsFiles
from curve_storage.errors import CurveError
from curve_storage.feature_level import LEVEL
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.replica_server.disk.identity import Identity
from curve_storage.rpc.channel import blocking_channel
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs

FILE = "failure.json"
PATIENCE = 0.5
"""Seconds allowed for writing the file and reporting to the MDS together."""
_LONGEST = 500

log = logs.get("failure_record")


class LastWord:
    """Records and reports a fatal disk error. Failures are told apart by their time on the cluster's `clock`."""

    def __init__(self, path: Path, clock: Clock, tls: TlsFiles | None) -> None:
        """Load the disk's previous failure into `failure`, which stays empty if there is none or it is unreadable."""
        self._path = path
        self._clock = clock
        self._tls = tls
        self.failure = mds_pb2.DiskFailure()
        try:
            body = mirrored_file.decode(path.read_bytes())
            self.failure = mds_pb2.DiskFailure(at_ms=body["at_ms"], message=body["message"])
        except FileNotFoundError:
            pass
        except (OSError, ValueError, KeyError, TypeError) as error:
            log.warning("ignoring the unreadable record of this disk's previous failure", error=str(error))

    def say(self, error: CurveError, identity: Identity, address: str, mds: MdsClient) -> bool:
        """Record and report the failure, blocking the caller, and return whether the MDS received it.

        Nothing is written to a disk without an identity, because it must stay empty.
        """
        if not identity.uuid:
            return False
        self.failure = mds_pb2.DiskFailure(at_ms=int(self._clock.wall() * 1000), message=str(error)[:_LONGEST])
        # Write in a thread, because the write may hang on the failed disk.
        writing = threading.Thread(target=self._write, daemon=True)
        writing.start()
        request = mds_pb2.HeartbeatRequest(
            chunkserver_id=identity.chunkserver_id,
            secret=identity.secret,
            address=address,
            disk=mds_pb2.DISK_STATE_ERROR,
            disk_message=self.failure.message,
            failure=self.failure,
            version=__version__,
            level=LEVEL,
        )
        deadline = self._clock.monotonic() + PATIENCE
        heard = identity.registered and self._report(request, dict.fromkeys([mds.address, *mds.addresses]))
        writing.join(max(0.0, deadline - self._clock.monotonic()))
        return heard

    def _write(self) -> None:
        body = {"at_ms": self.failure.at_ms, "message": self.failure.message}
        try:
            write_atomic(self._path, mirrored_file.encode(body))
        except OSError as error:
            log.warning("failed to record the disk failure on the disk", error=str(error))

    def _report(self, request: mds_pb2.HeartbeatRequest, addresses: dict[str, None]) -> bool:
        """Send the report to all MDS instances concurrently, and return whether the leader accepted it."""
        calls = [
            mds_pb2_grpc.HeartbeatStub(blocking_channel(address, self._tls)).Report.future(request, timeout=PATIENCE)
            for address in addresses
        ]
        answers = [futures.Future[bool]() for _ in calls]
        for call, answer in zip(calls, answers, strict=True):
            call.add_done_callback(partial(_settle, answer))
        try:
            return any(answer.result() for answer in futures.as_completed(answers, PATIENCE))
        except TimeoutError:
            return False


def _settle(answer: futures.Future[bool], call: Any) -> None:
    answer.set_result(call.code() is grpc.StatusCode.OK)
