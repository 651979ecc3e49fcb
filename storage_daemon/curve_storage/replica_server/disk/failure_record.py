"""Report a disk failure just before the process exits: to the MDS, and in a file for the next process.

The event loop is blocked meanwhile, for at most half a second, so nothing more is acknowledged. Either way can fail:
the disk may refuse the file, or no MDS may be leading. If only the file is written, the next process includes the
failure in every heartbeat.
"""

import threading
from concurrent import futures
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from curve_storage import __version__
from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.model.feature_level import LEVEL
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.replica_server.disk.identity import DiskIdentity
from curve_storage.rpc.channel import blocking_channel
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.config import TlsFiles
from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs

FILE = "failure.json"
REPORT_TIMEOUT_SECONDS = 0.5
"""Total seconds that an exiting server spends on recording its disk's failure and reporting it to the MDS."""
_MAX_MESSAGE_LENGTH = 500

log = logs.get("failure_record")


class DiskFailureReporter:
    """Reports a fatal disk error to the MDS before the server exits, and stores it in a file for the next start.

    Failures are told apart by their time on the cluster's `clock`.
    """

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

    def report(self, error: CurveError, identity: DiskIdentity, address: str, mds: MdsClient) -> bool:
        """Store a fatal disk error in a file and send it to the MDS, blocking. Return whether the MDS received it.

        Nothing is written to a disk without an identity, because it must stay empty.
        """
        if not identity.uuid:
            return False
        self.failure = mds_pb2.DiskFailure(
            at_ms=int(self._clock.wall() * 1000), message=str(error)[:_MAX_MESSAGE_LENGTH]
        )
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
        deadline = self._clock.monotonic() + REPORT_TIMEOUT_SECONDS
        reported = identity.registered and self._report(request, dict.fromkeys([mds.address, *mds.addresses]))
        writing.join(max(0.0, deadline - self._clock.monotonic()))
        return reported

    def _write(self) -> None:
        body = {"at_ms": self.failure.at_ms, "message": self.failure.message}
        try:
            write_atomic(self._path, mirrored_file.encode(body))
        except OSError as error:
            log.warning("failed to record the disk failure on the disk", error=str(error))

    def _report(self, request: mds_pb2.HeartbeatRequest, addresses: dict[str, None]) -> bool:
        """Send the heartbeat that reports a disk failure to every MDS, and return whether the leader accepted it."""
        calls = [
            mds_pb2_grpc.HeartbeatStub(blocking_channel(address, self._tls)).Report.future(
                request, timeout=REPORT_TIMEOUT_SECONDS
            )
            for address in addresses
        ]
        # `as_completed` cannot wait for gRPC's own futures, so each is mirrored by a standard one.
        results = [futures.Future[bool]() for _ in calls]
        for call, result in zip(calls, results, strict=True):
            call.add_done_callback(partial(_resolve, result))
        try:
            return any(result.result() for result in futures.as_completed(results, REPORT_TIMEOUT_SECONDS))
        except TimeoutError:
            return False


def _resolve(result: futures.Future[bool], call: Any) -> None:
    result.set_result(call.code() is grpc.StatusCode.OK)
