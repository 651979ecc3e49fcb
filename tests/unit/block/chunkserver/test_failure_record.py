"""Tests for reporting a disk failure to the MDS before exit and remembering it across a restart."""

import asyncio
import errno
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.block.chunkserver.daemon import ChunkServer
from curve_storage.clock import SystemClock
from curve_storage.consensus.wal import writer
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.errors import CurveError, DiskFailed, FailedPrecondition, NotLeader
from curve_storage.model.feature_level import LEVEL
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.replica_server import entrypoint
from curve_storage.replica_server.daemon import ReplicaDaemon
from curve_storage.replica_server.disk import failure_record, identity
from curve_storage.replica_server.disk.errors import data_lost, disk_failed
from curve_storage.replica_server.disk.failure_record import FILE, DiskFailureReporter
from curve_storage.replica_server.disk.identity import DiskIdentity
from curve_storage.rpc.server import create_server, listen

NODE = DiskIdentity("uuid", 3, "secret", "cluster")
ERROR = DiskFailed("the disk failed: Input/output error", where="/data/log/1")


class Mds(mds_pb2_grpc.HeartbeatServicer):
    """A fake MDS on its own event loop, because the caller blocks its loop while it reports."""

    def __init__(self, *, leads: bool) -> None:
        self.leads = leads
        self.heard: list[Any] = []
        self.address = ""
        self.loop = asyncio.new_event_loop()
        ready = threading.Event()
        self.thread = threading.Thread(target=self._serve, args=(ready,))
        self.thread.start()
        assert ready.wait(30)

    def _serve(self, ready: threading.Event) -> None:
        async def serve() -> None:
            server = create_server()
            mds_pb2_grpc.add_HeartbeatServicer_to_server(self, server)
            self.address = f"127.0.0.1:{listen(server, '127.0.0.1:0')}"
            await server.start()
            self.ended = asyncio.Event()
            ready.set()
            await self.ended.wait()
            await server.stop(grace=0)

        self.loop.run_until_complete(serve())

    def stop(self) -> None:
        self.loop.call_soon_threadsafe(self.ended.set)
        self.thread.join()

    async def Report(self, request: Any, context: Any) -> Any:
        if not self.leads:
            raise NotLeader("another MDS leads", leader="nowhere:1")
        self.heard.append(request)
        return mds_pb2.HeartbeatReply()


@pytest.fixture
def mds() -> Iterator[list[Mds]]:
    made = [Mds(leads=False), Mds(leads=True)]
    yield made
    for each in made:
        each.stop()


def daemon(tmp_path: Path, addresses: list[str]) -> ReplicaDaemon:
    made = ChunkServer(
        ChunkServerConfig(name="cs", data=tmp_path, listen="127.0.0.1:0", http="127.0.0.1:0", mds=addresses, zone="z")
    ).daemon
    made.identity = NODE
    made.address = "here:8200"
    made._failure_reporter = DiskFailureReporter(tmp_path / FILE, SystemClock(), None)
    return made


def test_disk_failure_is_reported_to_mds_and_persisted(
    tmp_path: Path, mds: list[Mds], monkeypatch: pytest.MonkeyPatch
) -> None:
    # Allow for a busy machine. The wait ends as soon as the MDS replies.
    monkeypatch.setattr(failure_record, "REPORT_TIMEOUT_SECONDS", 30.0)
    daemon(tmp_path, [each.address for each in mds]).report_disk_failure(ERROR)
    (request,) = mds[1].heard
    assert (request.chunkserver_id, request.secret, request.address) == (3, "secret", "here:8200")
    assert request.disk == mds_pb2.DISK_STATE_ERROR and "Input/output error" in request.disk_message
    assert request.level == LEVEL, "else a cluster at a higher level refuses it"
    assert (
        request.failure.at_ms and request.failure == DiskFailureReporter(tmp_path / FILE, SystemClock(), None).failure
    )


class Broken:
    """A Raft log file whose writes raise MemoryError."""

    def write_synced(self, *_: object) -> None:
        raise MemoryError


def broken() -> WalBatch:
    batch = WalBatch()
    batch.parts.append((Broken(), 0, []))  # type: ignore[arg-type]
    return batch


@pytest.mark.parametrize(
    "error",
    [
        FailedPrecondition("retired"),
        disk_failed(OSError(errno.EMFILE, "Too many open files"), Path("x")),
        data_lost(OSError(errno.ENOSPC, "No space left on device"), Path("x")),
        writer._write(broken())[0],
    ],
)
def test_non_disk_errors_are_not_recorded_as_disk_failures(tmp_path: Path, error: CurveError) -> None:
    daemon(tmp_path, ["127.0.0.1:1"]).report_disk_failure(error)
    assert not (tmp_path / FILE).exists()


def test_failure_report_is_not_blocked_by_hung_disk_or_unreachable_mds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = threading.Event()
    monkeypatch.setattr(failure_record, "write_atomic", lambda *_: release.wait(60))
    started = time.monotonic()
    daemon(tmp_path, ["127.0.0.1:1"]).report_disk_failure(ERROR)
    assert time.monotonic() - started < 10
    release.set()


def test_unreadable_failure_record_is_ignored(tmp_path: Path) -> None:
    (tmp_path / FILE).write_bytes(b"{}")
    assert not DiskFailureReporter(tmp_path / FILE, SystemClock(), None).failure.at_ms


async def test_an_empty_disk_that_failed_once_can_be_used_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EIO, "Input/output error", str(tmp_path / "identity"))

    server = ChunkServer(ChunkServerConfig(name="cs", data=tmp_path, http="127.0.0.1:0", mds=["127.0.0.1:1"], zone="z"))
    with monkeypatch.context() as failing:
        failing.setattr(identity, "save", refuse)
        starting = asyncio.ensure_future(server.start())
        await asyncio.wait({starting})
        with pytest.raises(OSError, match="Input/output error"):
            entrypoint._check_start(server, starting, server.config.data)  # type: ignore[arg-type]
    await server.stop()
    assert identity.load(tmp_path).uuid


async def test_read_only_disk_at_startup_is_reported_to_mds(
    tmp_path: Path, mds: list[Mds], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an error the file system may be read-only: not even the lock can be made."""
    identity.save(tmp_path, NODE)

    def refuse(_directory: Path) -> int:
        raise OSError(errno.EROFS, "Read-only file system", str(tmp_path / "lock"))

    monkeypatch.setattr(identity, "lock", refuse)
    monkeypatch.setattr(failure_record, "REPORT_TIMEOUT_SECONDS", 30.0)
    config = ChunkServerConfig(name="cs", data=tmp_path, http="127.0.0.1:0", mds=[mds[1].address], zone="z")
    server = ChunkServer(config)
    starting = asyncio.ensure_future(server.start())
    await asyncio.wait({starting})
    with pytest.raises(OSError, match="Read-only"):
        entrypoint._check_start(server, starting, server.config.data)  # type: ignore[arg-type]
    await server.stop()
    (request,) = mds[1].heard
    assert request.chunkserver_id == 3 and "Read-only file system" in request.failure.message
