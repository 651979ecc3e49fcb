"""`curve-volume`: the data process that serves one volume as a FUSE file or over NBD (see `worker.lifecycle`).

With FUSE, the volume host binds a loop device to that file. A process that is started with `--takeover` is the
*successor* of an earlier one, and continues to serve the same device.

Opening a volume for writing fences its previous writer, even one on the same node. A process that is fenced cannot tell
whether the node has lost the volume, so it exits and leaves its requests to a successor. If the successor cannot open
the volume either, it serves a `FencedDevice`, which fails all I/O.

A *shared* volume is attached to several nodes, of which one at a time, the *owner*, may write. `Acquire` makes this
node the owner.

The base class `Worker` calls `_open`, then `_serve`, and `_close` before the process exits. In an upgrade the successor
is started with `--standby`, and waits between the first two steps until the volume host tells it to serve. Its `_open`
may already fence the predecessor, which has therefore been told beforehand to leave failed requests unanswered. The
kernel resends those to the successor. On kernels that cannot, a process saves them in a file for its successor.

The *epoch* numbers the volume's attachments. A shared volume's *session* is its registration with the MDS, whereas
`self._session` is the FUSE connection.
"""

import argparse
from pathlib import Path
from typing import TYPE_CHECKING, Any

from curve_storage.block.attach.device import BlockDevice, FencedDevice
from curve_storage.block.attach.nbd_server import NbdServer
from curve_storage.block.attach.volume_file import FILE_INODE, VolumeFile
from curve_storage.errors import Cancelled, CurveError, FailedPrecondition, Fenced, NotFound, Unavailable
from curve_storage.telemetry import claims, logs
from curve_storage.volumehost.ipc.messages import (
    Acquire,
    Done,
    Operation,
    Report,
    Resize,
    SizeReply,
    WorkerStage,
)
from curve_storage.volumehost.ipc.server import Reply
from curve_storage.volumehost.state import StateStore
from curve_storage.volumehost.worker import entry_point
from curve_storage.volumehost.worker.lifecycle import DRAIN_TIMEOUT, RequestSource, Worker
from curve_storage.volumehost.worker.memory_protection import protect_from_memory_pressure

if TYPE_CHECKING:
    from curve_storage.block.client.shared_volume import SharedVolume

ACQUIRE_TIMEOUT_SECONDS = 30.0
_log = logs.get("volume")


class VolumeProcess(Worker):
    """Serves the I/O of one block volume, or fails it all if the volume is fenced."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        super().__init__(arguments, "the volume", str(arguments.path or arguments.volume_id))
        self._device: BlockDevice | None = None
        self._shared: SharedVolume | None = None
        self._cluster: Any = None
        self._file: VolumeFile | None = None
        self._nbd: NbdServer | None = None
        self._protection_warnings: list[str] = []

    async def _open(self) -> None:
        self._device = await self._open_device()
        self._device.on_fenced(self._on_fenced)
        self._protection_warnings = protect_from_memory_pressure()
        for warning in self._protection_warnings:
            _log.warning("data process is not fully protected against memory pressure", reason=warning)

    async def _open_device(self) -> BlockDevice:
        from curve_storage.block.client.volume import BlockVolume
        from curve_storage.client.cluster import Cluster
        from curve_storage.client.config import load_client_config

        arguments = self._arguments
        while True:
            try:
                if self._cluster is None:
                    config = load_client_config(arguments.config)
                    self._cluster = Cluster(config, host=arguments.host, node=arguments.node, zone=arguments.zone)
                if arguments.shared:
                    return await self._open_shared()
                volume = await BlockVolume.open(
                    self._cluster, volume_id=arguments.volume_id, epoch=arguments.epoch, read_only=arguments.read_only
                )
                self._encrypt_saved_requests(volume.data_key)
                return volume
            except CurveError as error:
                if arguments.takeover and isinstance(error, Fenced | NotFound):
                    # The mount already exists, so its users must get I/O errors instead of hanging.
                    _log.error(
                        "volume was deleted or attached to another node; all I/O on this node fails", reason=str(error)
                    )
                    reason = error if isinstance(error, Fenced) else Fenced(error.what, where=error.where)
                    return FencedDevice(arguments.size, reason)
                # Retry if the error is transient. A successor always retries, because the mount depends on it.
                await self._pause_or_raise(error)

    async def _open_shared(self) -> SharedVolume:
        from curve_storage.block.client.shared_volume import SharedVolume

        shared = await SharedVolume.open(self._cluster, self._arguments.volume_id, self._arguments.epoch)
        self._encrypt_saved_requests(await shared.fetch_data_key())
        # A shared volume opens a new session whenever it is fenced. On standby, this process and its predecessor would
        # keep fencing each other, so the first session is left to `_serve`.
        if not self._arguments.standby:
            await shared.wait_for_session()
        self._shared = shared
        return shared

    def _encrypt_saved_requests(self, data_key: bytes) -> None:
        """Keep the unanswered writes of an encrypted volume from reaching the node's disk as plaintext."""
        if data_key:
            from curve_storage.fs.client.cipher import FileCipher

            self._cipher = FileCipher(data_key)

    async def _serve(self) -> None:
        arguments = self._arguments
        device = self._device
        assert device is not None
        if self._shared is not None:
            self._shared.start()
        if arguments.backend == "nbd":
            self._nbd = NbdServer(
                arguments.nbd_socket,
                device,
                name=arguments.path.lstrip("/") or str(arguments.volume_id),
                description=f"Curve volume {arguments.volume_id}",
                clock=self._clock,
            )
            await self._nbd.start()
            self._mark_serving()
            return
        self._file = VolumeFile(device)
        self._start_session(self._file, self._finished.set)
        # The volume may have grown since the kernel last asked the predecessor for its size.
        if arguments.takeover:
            self._invalidate()

    def _invalidate(self) -> None:
        """Invalidate the kernel's cached attributes of the volume's file, so that it fetches the current size."""
        try:
            if self._session is not None:
                self._session.invalidate_attributes(FILE_INODE)
        except OSError as error:
            _log.warning("failed to invalidate the volume size that the kernel has cached", reason=str(error))

    def _on_fenced(self) -> None:
        """Exit without failing any request, because a newer writer has fenced this process.

        That writer may be on another node, or just another process with the same epoch. The successor finds out which
        when it opens the volume.
        """
        if isinstance(self._device, FencedDevice):
            _log.error("volume is fenced; all I/O on this node fails from now on", volume=self._arguments.volume_id)
            return
        _log.warning(
            "data process was fenced by a newer writer; exiting so that a successor reopens the volume",
            volume=self._arguments.volume_id,
        )
        if self._nbd is not None:
            self._nbd.hang_up()
        self._exit_for_successor()

    def _is_mounted(self) -> bool:
        """Return whether the loop device has a mounted file system, which this process must serve after SIGTERM."""
        # The control socket is `volumes/<id>/control.<generation>`.
        store = StateStore(self._arguments.control.parents[1])
        volume_id = self._arguments.volume_id
        try:
            state = store.load(volume_id)
        # If in doubt, keep serving during a shutdown of the node.
        except CurveError, OSError:
            return True
        # ext4 and XFS have a directory in /sys/fs for each device that is mounted, in whichever namespace.
        return state is not None and any(Path("/sys/fs").glob(f"*/loop{state.loop_number}"))

    async def _on_stopped(self) -> None:
        if self._nbd is not None:
            await self._nbd.stop(DRAIN_TIMEOUT)
        if self._shared is not None:
            # It would otherwise open a new session when the successor fences this one.
            await self._shared.close()

    async def _close(self) -> None:
        # `Worker._stop` has called this hook already, unless the process exits for another reason, such as an unmount.
        if self._stage is not WorkerStage.STOPPING:
            await self._on_stopped()
        if self._device is not None:
            await self._device.close()
        if self._cluster is not None:
            await self._cluster.close()

    async def _handle(self, operation: Operation) -> Reply:
        match operation:
            case Resize():
                return Reply(SizeReply(await self._resize()))
            case Acquire():
                await self._acquire()
                return Reply(Done())
            case _:
                return await super()._handle(operation)

    async def _acquire(self) -> None:
        if isinstance(self._device, FencedDevice):
            raise Fenced(
                "cannot acquire the volume: this node's attachment was released or fenced",
                where=self._where,
                todo="Recreate the pod, or detach the volume and attach it again",
            )
        if self._shared is None:
            raise Unavailable("cannot acquire the volume: it is not open yet", where=self._where, todo="Try again")
        try:
            await self._shared.acquire(ACQUIRE_TIMEOUT_SECONDS)
        except Cancelled as error:
            raise Unavailable(
                "cannot acquire the volume: its data process is being replaced", where=self._where, todo="Try again"
            ) from error

    async def _resize(self) -> int:
        if self._device is None:
            raise FailedPrecondition("the volume is not open yet", where=self._where, todo="Try again")
        size = await self._device.refresh()
        if self._file is not None:
            self._file.update_size()
            self._invalidate()
        return size

    def _request_source(self) -> RequestSource | None:
        return self._session or self._nbd

    def _report(self) -> Report:
        report = super()._report()
        report.size = self._arguments.size
        report.owner = self._shared is not None and self._shared.is_owner
        report.connections = self._nbd.connections if self._nbd is not None else 0
        report.unprotected = self._protection_warnings
        if self._cluster is not None:
            report.read_bytes = self._cluster.read_bytes_by_distance()
        if (device := self._device) is None:
            return report
        report.size = device.size
        report.stalled = device.stall_reason()
        report.fenced = isinstance(device, FencedDevice)
        # A fenced device lacks these attributes. The block client learns of a rename when it renews its session.
        report.path = getattr(device, "path", "")
        report.properties = getattr(device, "properties", None)
        report.throttled = getattr(device, "throttled_seconds", 0.0)
        if (labels := getattr(device, "labels", None)) is not None:
            report.claim = claims.claim_of(labels)
        return report


def parse_arguments(argv: list[str]) -> argparse.Namespace:
    parser = entry_point.create_parser("curve-volume", "Serves one volume of this node.")
    parser.add_argument("--volume-id", type=int, required=True)
    parser.add_argument("--path", default="", help="path of the volume, for messages and as the NBD export name")
    parser.add_argument("--epoch", type=int, default=0, help="attach epoch; 0 means the current epoch")
    parser.add_argument("--backend", choices=("loop", "nbd"), default="loop")
    parser.add_argument("--nbd-socket", type=Path)
    parser.add_argument("--size", type=int, default=0, help="last known size in bytes")
    parser.add_argument("--host", default="", help="ID of this machine")
    parser.add_argument("--zone", default="", help="zone of this node")
    parser.add_argument("--shared", action="store_true", help="the volume is shared between nodes")
    arguments = parser.parse_args(argv)
    if arguments.backend == "nbd" and arguments.nbd_socket is None:
        parser.error("--backend nbd needs --nbd-socket")
    if arguments.backend == "loop" and arguments.descriptor < 0:
        parser.error("--backend loop needs --descriptor")
    return arguments


def _preload() -> None:
    """Import the block client library, so that a process that is started in advance is ready when it is needed."""
    import curve_storage.block.client.volume
    import curve_storage.client.config  # noqa: F401


def main(process_type: type[VolumeProcess] = VolumeProcess) -> None:
    arguments = parse_arguments(entry_point.command_line(_preload))
    entry_point.serve(arguments, "volume", f"curve-vol-{arguments.volume_id}", lambda: process_type(arguments))


if __name__ == "__main__":
    main()
