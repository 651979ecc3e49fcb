"""The block driver as a process on a playground, called in the way that Kubernetes calls it."""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import grpc

from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_storage.crypto import keyring
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.layout import NODE, PlaygroundLayout
from curve_storage.startup.tls_mode import TlsMode
from curve_storage.units import GiB
from tests.integration.volumehost.conftest import until

MOUNTED = {"mount": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
RAW = {"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
SHARED = {"block": {}, "access_mode": {"mode": "MULTI_NODE_MULTI_WRITER"}}
TIMEOUT = 180


def call(method: Any, request: Any) -> Any:
    """Make a CSI call, and repeat it while the operation is in progress."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            return method(request, timeout=TIMEOUT, wait_for_ready=True)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.ABORTED or time.monotonic() > deadline:
                raise
        time.sleep(0.5)


class BlockDriver:
    """Creates and stages volumes. Closing `stack` stops the driver."""

    def __init__(self, layout: PlaygroundLayout, directory: Path, stack: ExitStack) -> None:
        self.layout = layout
        self.directory = directory
        self._endpoint = f"unix://{directory}/csi.sock"
        self._process: subprocess.Popen[bytes] | None = None
        stack.callback(self._stop)
        self.restart()

    def restart(self, *options: str) -> None:
        self._stop()
        command = [
            sys.executable, "-m", "curve_csi", "all", f"--endpoint={self._endpoint}", f"--node-id={NODE}",
            f"--node={NODE}", f"--client={self.layout.client_file}", f"--volumehost={self.layout.host_socket}",
        ]  # fmt: skip
        self._process = subprocess.Popen([*command, *options])
        self._channel = grpc.insecure_channel(self._endpoint, [("grpc.max_reconnect_backoff_ms", 500)])
        self.controller, self.node = csi_pb2_grpc.ControllerStub(self._channel), csi_pb2_grpc.NodeStub(self._channel)

    def _stop(self) -> None:
        if self._process is not None:
            self._channel.close()
            self._process.kill()
            self._process.wait()

    def command(self, *arguments: str) -> list[str]:
        """Return the command line that runs `curve` on the playground."""
        playground = f"CURVE_PLAYGROUND={self.layout.directory}"
        return ["env", playground, sys.executable, "-m", "curve_storage.cli.main", *arguments]

    def curve(self, *arguments: str) -> Any:
        return json.loads(subprocess.check_output(self.command(*arguments, "--output=json"), timeout=TIMEOUT))

    def create(self, name: str, source: dict[str, Any] | None = None, **parameters: str) -> csi.Volume:
        request = csi.CreateVolumeRequest(
            name=name,
            capacity_range={"required_bytes": GiB},
            volume_capabilities=[MOUNTED],
            parameters={"onDelete": "purge", **parameters},
            volume_content_source=source,
        )
        return call(self.controller.CreateVolume, request).volume

    def snapshot(self, volume: csi.Volume, name: str, kind: str = "local") -> dict[str, Any]:
        """Take a snapshot or a backup, and return it as a source for `create`."""
        request = csi.CreateSnapshotRequest(source_volume_id=volume.volume_id, name=name, parameters={"type": kind})
        until(lambda: call(self.controller.CreateSnapshot, request).snapshot.ready_to_use, f"{name} is ready", TIMEOUT)
        return {"snapshot": {"snapshot_id": call(self.controller.CreateSnapshot, request).snapshot.snapshot_id}}

    @contextmanager
    def staged(self, volume: csi.Volume, capability: dict[str, Any] = MOUNTED) -> Iterator[Path]:
        """Attach and stage a volume, and yield the staging path."""
        path = self.directory / volume.volume_id / "globalmount"
        attachment = {"volume_id": volume.volume_id, "node_id": NODE}
        staging = {"volume_id": volume.volume_id, "staging_target_path": str(path)}
        use = {"volume_capability": capability, "volume_context": dict(volume.volume_context)}
        reply = call(self.controller.ControllerPublishVolume, csi.ControllerPublishVolumeRequest(**attachment, **use))
        request = csi.NodeStageVolumeRequest(**staging, **use, publish_context=dict(reply.publish_context))
        try:
            call(self.node.NodeStageVolume, request)
            yield path
        finally:
            call(self.node.NodeUnstageVolume, csi.NodeUnstageVolumeRequest(**staging))
            call(self.controller.ControllerUnpublishVolume, csi.ControllerUnpublishVolumeRequest(**attachment))


@contextmanager
def running(directory: Path, local_pools: tuple[str, ...] = ()) -> Iterator[BlockDriver]:
    """Provide the driver on a playground with one chunkserver, a keyring and a store for backups."""
    (keys := directory / "keys.json").write_text(keyring.with_new_key(None, os.urandom(32)).encode())
    (bucket := directory / "bucket").mkdir()
    options = PlaygroundOptions(
        chunkservers=1, disk_size=24 * GiB, sparse=True, backup_store=str(bucket), encryption_keys=keys,
        tls=TlsMode.ENCRYPT, local_pools=local_pools,
    )  # fmt: skip
    playground = Playground(directory / "pg", print)
    with ExitStack() as stack:
        stack.callback(lambda: asyncio.run(playground.down(delete=True)))
        yield BlockDriver(asyncio.run(playground.up(options, timeout=TIMEOUT)), directory, stack)
