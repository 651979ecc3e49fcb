"""What a process says when its disk has failed, before it ends: to the MDS, and to its next life by a file on the disk.

Its event loop stands still meanwhile, for half a second at most, so nothing is acknowledged any more. What is lost, the
file on a disk that takes no writes or the call while no MDS leads, reaches the MDS by the other way: each heartbeat of
the next life shows the failure that the file has.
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
"""Seconds for both."""
_LONGEST = 500

log = logs.get("last_word")


class LastWord:
    """clock: the cluster's, whose time of day tells failures apart."""

    def __init__(self, path: Path, clock: Clock, tls: TlsFiles | None) -> None:
        """failure: the last one of this disk, empty when there was none or its file cannot be read."""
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
            log.warning("the last failure of this disk is not readable", error=str(error))

    def say(self, error: CurveError, identity: Identity, address: str, mds: MdsClient) -> bool:
        """Blocks. Whether the MDS has heard it. A disk without an identity is nobody's yet, and must stay empty."""
        if not identity.uuid:
            return False
        self.failure = mds_pb2.DiskFailure(at_ms=int(self._clock.wall() * 1000), message=str(error)[:_LONGEST])
        writing = threading.Thread(target=self._write, daemon=True)  # it may hang with the disk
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
            log.warning("the failure is not noted on the disk", error=str(error))

    def _report(self, request: mds_pb2.HeartbeatRequest, addresses: dict[str, None]) -> bool:
        """To all MDSs at once: the leader takes it."""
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
