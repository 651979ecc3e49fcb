"""A sample of the control protocol between the volume host and its data processes."""

import asyncio
import json
from pathlib import Path
from typing import Any

import msgspec

from curve_storage.errors import Fenced
from curve_storage.fs.mount.summary import (
    DirectorySummary,
    DirectReadSummary,
    DirectWriteSummary,
    DiskCacheSummary,
    MetadataCacheSummary,
    UnsentSummary,
)
from curve_storage.fuse.handshake import SessionParameters
from curve_storage.fuse.summary import RequestSummary, SessionSummary
from curve_storage.volumehost.ipc import client, messages
from curve_storage.volumehost.ipc.error_details import ErrorDetails
from curve_storage.volumehost.ipc.messages import KeeperEntry, Operation, Report, SpareArguments, WorkerStage
from curve_storage.volumehost.ipc.server import ControlServer, Reply
from tests.formats.sample import Sample

_FACTS = SessionParameters(minor=40, flags=3, max_write=4096)
_ERROR = ErrorDetails(code=Fenced.code, what="what", where="where", todo="todo")
_STATISTICS = SessionSummary(
    reads=RequestSummary(counts=[1, 2], seconds=3.5, bytes=4),
    writes=RequestSummary(counts=[5, 6], seconds=7.5, bytes=8),
    others=RequestSummary(counts=[9, 10], seconds=11.5, bytes=12),
    errors=13,
    resent=14,
)
_VOLUME_REPORT = Report(
    pid=15,
    version="9.8.7",
    stage=WorkerStage.SERVING,
    prepared=True,
    stalled="waiting",
    facts=_FACTS,
    inflight=16,
    oldest=17.5,
    statistics=_STATISTICS,
    path="/volume",
    claim=("namespace", "pvc", "pv"),
    size=18,
    properties={"sectorSize": "512"},
    throttled=19.5,
    fenced=True,
    owner=True,
    connections=20,
    unprotected=["no memory lock"],
)
_MOUNT_REPORT = Report(
    pid=21,
    stage=WorkerStage.STANDBY,
    hung_loops={"flush": 601.5},
    lost="deleted",
    operations={"lookup": 22},
    directories={"directory": DirectorySummary(errors=23, claim=("namespace", "pvc", "pv"))},
    cache=DiskCacheSummary(used=24, hits=25, misses=26),
    metadata_cache=MetadataCacheSummary(hits=27, misses=28),
    delegated_lock_requests=29,
    unsent=UnsentSummary(bytes=30, age=31.5),
    stores={"0": _STATISTICS},
    direct={"0": DirectReadSummary(bytes=32, fallbacks=33)},
    direct_writes={"0": DirectWriteSummary(bytes=35, fallbacks=36)},
)
_EXCHANGES: list[tuple[Operation, msgspec.Struct]] = [
    (messages.Ping(), _VOLUME_REPORT),
    (messages.WaitReady(), _MOUNT_REPORT),
    (messages.Go(), Report(stage=WorkerStage.FAILED, error=_ERROR)),
    (messages.Prepare(), messages.WithheldReply(34)),
    (messages.Resume(), messages.WithheldReply(35)),
    (messages.Stop(), messages.Done()),
    (messages.GetDescriptor(), messages.Done()),
    (messages.Resize(), messages.SizeReply(36)),
    (messages.Acquire(), messages.Done()),
]
"""Each operation with a reply. Together the replies have a value other than the default in every field."""
_PASSED_ON: dict[str, msgspec.Struct] = {
    "spare.json": SpareArguments(["--takeover"]),
    "keeper.json": KeeperEntry(facts=_FACTS, volume_id=37, mount="/mount", generation=38),
    "error.json": _ERROR,
}


class ControlProtocol(Sample):
    """Every request of a volume host with the reply of a data process, and what is passed on to new data processes."""

    def write(self, directory: Path) -> None:
        for index, (operation, reply) in enumerate(_EXCHANGES):
            request = msgspec.to_builtins(operation)
            (directory / f"request-{index}.json").write_text(json.dumps(request))
            (directory / f"reply-{index}.json").write_text(json.dumps(asyncio.run(_answer(directory, request, reply))))
        for name, value in _PASSED_ON.items():
            (directory / name).write_bytes(msgspec.json.encode(value))

    def check(self, directory: Path) -> None:
        for index, (operation, reply) in enumerate(_EXCHANGES):
            assert messages.decode_operation(json.loads((directory / f"request-{index}.json").read_text())) == operation
            stored = json.loads((directory / f"reply-{index}.json").read_text())
            assert msgspec.convert(stored, client.Outcome).ok
            assert messages.decode_reply(operation, stored, where="") == reply
        for name, value in _PASSED_ON.items():
            assert msgspec.json.decode((directory / name).read_bytes(), type=type(value)) == value


async def _answer(directory: Path, request: dict[str, Any], reply: msgspec.Struct) -> dict[str, Any]:
    """Return the JSON object that a control socket sends for a reply."""

    async def handle(_: Operation) -> Reply:
        return Reply(reply)

    server = ControlServer(directory / "socket", handle)
    server.start()
    try:
        received, _ = await client.request(directory / "socket", request, timeout=30)
    finally:
        server.stop()
    return received


SAMPLES = (ControlProtocol(),)
