"""A guided first run: write data to a playground, kill daemons, and verify that nothing is lost.

The demo uses volumes and a file system of its own, and removes them at the end. It also removes them at the start, in
case an earlier run was interrupted. All other data in the playground is left alone.
"""

import asyncio
import mmap
import os
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from curve_storage.aio.tasks import gather_all
from curve_storage.block.attach.nbd_client import NbdClient
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.errors import (
    Corruption,
    CurveError,
    DeadlineExceeded,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    PoolFull,
)
from curve_storage.fs.admin import lifecycle
from curve_storage.playground.cluster import Playground, PlaygroundOptions
from curve_storage.playground.dashboard import BackgroundDashboard
from curve_storage.playground.layout import NODE, PlaygroundLayout
from curve_storage.playground.processes import kill
from curve_storage.proto import mds_pb2, snapshots_pb2, volumehost_pb2
from curve_storage.rpc import holder_messages
from curve_storage.rpc.volumehost_client import volume_host_stub
from curve_storage.units import CHUNK_SIZE, GiB, MiB, format_size

VOLUME = "/playground-demo"
CLONE = "/playground-demo-clone"
_SNAPSHOT = "before"
FILESYSTEM = "playground-demo"
_REPLICAS = 3
_PIECE_SIZE = MiB
_CHUNKS = 8
"""The number of chunks that the writes are spread over, so that they reach copysets with different leaders."""
_SEE_LOGS = "See `curve playground logs`"


class Reporter(Protocol):
    """Shows the course of the demo to the user."""

    def working(self, text: str) -> None:
        """Show what the demo is waiting for."""

    def done(self, text: str) -> None:
        """Show the result of a step."""

    def skipped(self, text: str) -> None:
        """Show what this user or machine cannot do, and why."""


class Device(Protocol):
    """An attached volume. Both methods block, and raise OSError for an I/O error."""

    def read(self, offset: int, length: int) -> bytes: ...

    def write(self, offset: int, data: bytes) -> None: ...

    def close(self) -> None: ...


class DirectDevice:
    """A block device that is accessed with direct I/O, so that reads come from the cluster and not the page cache."""

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_DIRECT | os.O_DSYNC | os.O_CLOEXEC)

    def read(self, offset: int, length: int) -> bytes:
        # Direct I/O needs a page-aligned buffer, which mmap provides.
        with mmap.mmap(-1, length) as buffer:
            return buffer[: os.preadv(self._descriptor, [buffer], offset)]

    def write(self, offset: int, data: bytes) -> None:
        with mmap.mmap(-1, len(data)) as buffer:
            buffer.write(data)
            os.pwritev(self._descriptor, [buffer], offset)

    def close(self) -> None:
        os.close(self._descriptor)


def write_pieces(device: Device, position: int, written: dict[int, bytes]) -> float:
    """Write random data at offset `position` in each of several chunks, and remember it in `written` by offset.

    Returns the duration of the slowest write in seconds.
    """
    slowest = 0.0
    for offset in range(position, _CHUNKS * CHUNK_SIZE, CHUNK_SIZE):
        data = os.urandom(_PIECE_SIZE)
        started = time.monotonic()
        device.write(offset, data)
        slowest = max(slowest, time.monotonic() - started)
        written[offset] = data
    return slowest


def verify_pieces(device: Device, written: Mapping[int, bytes]) -> None:
    """Read back the data that the demo has written to the device, and raise Corruption if any of it differs."""
    for offset, data in written.items():
        if device.read(offset, len(data)) != data:
            raise Corruption(f"the data at offset {offset} is not what was written", where=VOLUME, todo=_SEE_LOGS)


def write_file(path: Path, written: dict[str, bytes]) -> None:
    """Durably write a file with random data, and add its content to `written` by name."""
    data = os.urandom(_PIECE_SIZE)
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    written[path.name] = data


def verify_files(directory: Path, written: Mapping[str, bytes]) -> None:
    """Read all files back, and raise Corruption if one differs from what was written."""
    for name, data in written.items():
        if (directory / name).read_bytes() != data:
            raise Corruption("the file does not contain what was written", where=str(directory / name), todo=_SEE_LOGS)


@dataclass(frozen=True)
class DemoResult:
    """The playground that the demo leaves running, and whether it could use a block device and mounts."""

    layout: PlaygroundLayout
    block_device: bool
    mounts: bool
    dashboard_link: str = ""


async def run_demo(directory: Path, reporter: Reporter, *, timeout: float) -> DemoResult:
    """Run the demo in the playground in `directory`, which is created or started if necessary.

    Raises:
        FailedPrecondition: The existing playground has too few chunkservers to survive the loss of one.
        Corruption: Data was read back wrong.
        CurveError: A step failed, or took longer than `timeout` seconds.
    """
    playground = Playground(directory, reporter.working)
    if playground.exists and (count := playground.layout().state.chunkservers) < _REPLICAS:
        raise FailedPrecondition(
            f"the demo kills a chunkserver and needs at least {_REPLICAS}, but this playground has {count}",
            where=str(directory),
            todo="Run `curve playground down --delete` first, or choose another --dir",
        )
    options = PlaygroundOptions(volumehost=True, files=os.geteuid() == 0, sparse=True, snapshotclone=True)
    layout = await playground.up(options, timeout=timeout)
    reporter.done(f"The playground is healthy: {layout.describe()}")
    dashboard = BackgroundDashboard(layout)
    cluster = Cluster(ClientConfig(mds=layout.mds_addresses, tls=layout.tls))
    demo = _Demo(playground, cluster, reporter, timeout)
    try:
        await demo.remove_data()
        try:
            result = await demo.run()
        except BaseException:
            # The first error is the one to report. The next run removes whatever remains.
            with suppress(CurveError):
                playground.start_missing(layout)
                await demo.remove_data()
            raise
        reporter.working("removing the demo's data")
        await demo.remove_data()
        reporter.done("Removed the demo's data")
        return replace(result, dashboard_link=await dashboard.wait_for_link(timeout))
    finally:
        await cluster.close()


class _Demo:
    """The steps of the demo, on a healthy playground."""

    def __init__(self, playground: Playground, cluster: Cluster, reporter: Reporter, timeout: float) -> None:
        self._playground = playground
        self._layout = playground.layout()
        self._cluster = cluster
        self._host = volume_host_stub(self._layout.host_socket, timeout)
        self._reporter = reporter
        self._timeout = timeout
        self._volume = mds_pb2.VolumeRef(path=VOLUME)
        self._snapshot = snapshots_pb2.SnapshotRef(volume=self._volume, name=_SNAPSHOT)
        self._mount_points = [(playground.directory / "demo" / name).resolve() for name in ("first", "second")]
        self._stop_io = threading.Event()

    async def run(self) -> DemoResult:
        report = self._reporter
        pieces: dict[int, bytes] = {}
        files: dict[str, bytes] = {}
        first, second = self._mount_points
        with closing(await self._create_volume()) as device:
            await self._io("writing to the volume", lambda: write_pieces(device, 0, pieces))
            report.done(f"Wrote {format_size(len(pieces) * _PIECE_SIZE)} of random data to the volume")
            mounted = await self._create_filesystem()
            if mounted:
                await self._io("writing a file", lambda: write_file(first / "before", files))
                await self._io("reading the file", lambda: verify_files(second, files))
                report.done("Wrote a file through the first mount, and read it through the second")

            killed = [await self._kill_busiest("chunkserver")]
            if mounted:
                killed.append(await self._kill_busiest("metaserver"))
            report.done(f"Killed {' and '.join(killed)} with SIGKILL")

            slowest = await self._io("writing to the volume", lambda: write_pieces(device, _PIECE_SIZE, pieces))
            report.done(f"Wrote more data to the two remaining replicas; the slowest write took {slowest:.1f} s")
            await self._io("reading the volume", lambda: verify_pieces(device, pieces))
            report.done(f"Verified all {format_size(len(pieces) * _PIECE_SIZE)} on the volume")
            await self._snapshot_and_clone(device, pieces)
        if mounted:
            await self._io("writing a file", lambda: write_file(second / "after", files))
            await self._io("reading the files", lambda: verify_files(first, files))
            report.done("Wrote another file, and verified both files")

        await self._playground.up(PlaygroundOptions(), timeout=self._timeout)
        report.done(f"Restarted {' and '.join(killed)}; the cluster is healthy again")
        return DemoResult(self._layout, block_device=isinstance(device, DirectDevice), mounts=mounted)

    async def _snapshot_and_clone(self, device: Device, pieces: Mapping[int, bytes]) -> None:
        """Take a snapshot, overwrite the volume, and find the earlier data in a clone of the snapshot."""
        snapshots = self._cluster.mds.snapshots
        report = self._reporter
        report.working("taking a snapshot")
        started = time.monotonic()
        await snapshots.Create(snapshots_pb2.CreateRequest(volumes=[self._volume], name=_SNAPSHOT))
        report.done(f"Took the snapshot {VOLUME}@{_SNAPSHOT} in {time.monotonic() - started:.2f} s")
        await self._io("overwriting the volume", lambda: write_pieces(device, 0, {}))
        started = time.monotonic()
        target = mds_pb2.CreateVolumeRequest(path=CLONE)
        try:
            await snapshots.Clone(snapshots_pb2.CloneRequest(source=self._snapshot, target=target))
        except PoolFull as error:
            report.skipped(f"No clone: {error.what}")
            return
        report.done(f"Overwrote the volume, and cloned the snapshot to {CLONE} in {time.monotonic() - started:.2f} s")
        socket = (await self._attach(CLONE, volumehost_pb2.BACKEND_NBD)).nbd_socket
        with closing(NbdClient(Path(socket), "", self._stop_io)) as clone:
            await self._io("reading the clone", lambda: verify_pieces(clone, pieces))
        report.done("Verified that the clone has the data from before the overwrite")

    async def _attach(self, path: str, backend: volumehost_pb2.Backend.ValueType) -> volumehost_pb2.Attachment:
        wanted = mds_pb2.AttachVolumeRequest(volume=mds_pb2.VolumeRef(path=path), holder=holder_messages.for_node(NODE))
        granted = await self._cluster.mds.namespace.AttachVolume(wanted)
        request = volumehost_pb2.AttachRequest(
            volume_id=granted.volume.id, path=path, epoch=granted.epoch, backend=backend
        )
        attachment: volumehost_pb2.Attachment = (await self._host.Attach(request)).attachment
        return attachment

    async def _create_volume(self) -> Device:
        """Create the volume, and attach it as a block device if possible and otherwise over NBD."""
        self._reporter.working("creating and attaching a volume")
        namespace = self._cluster.mds.namespace
        await namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=VOLUME, size=GiB))
        try:
            path = (await self._attach(VOLUME, volumehost_pb2.BACKEND_LOOP)).device
        except (PermissionDenied, FailedPrecondition) as error:
            self._reporter.skipped(f"No block device: {error.what}")
            path = (await self._attach(VOLUME, volumehost_pb2.BACKEND_NBD)).nbd_socket
            self._reporter.done(f"Created the volume {VOLUME} (1 GiB), and attached it over NBD")
            return NbdClient(Path(path), "", self._stop_io)
        self._reporter.done(f"Created the volume {VOLUME} (1 GiB), and attached it as {path}")
        return await self._io("opening the device", lambda: DirectDevice(path))

    async def _create_filesystem(self) -> bool:
        """Create the file system and mount it twice. Return False if this user or machine cannot mount it."""
        if os.geteuid() != 0:
            self._reporter.skipped("No shared file system: mounting it needs root")
            return False
        self._reporter.working("creating and mounting a shared file system")
        await lifecycle.create(self._cluster, FILESYSTEM, store="", options={})

        async def mount(path: Path) -> None:
            path.mkdir(parents=True, exist_ok=True)
            await self._host.MountFilesystem(volumehost_pb2.MountRequest(filesystem=FILESYSTEM, path=str(path)))

        try:
            await gather_all([mount(path) for path in self._mount_points])
        except FailedPrecondition as error:
            self._reporter.skipped(f"No shared file system: {error.what}")
            return False
        self._reporter.done(f"Created the shared file system {FILESYSTEM}, and mounted it twice")
        return True

    async def _kill_busiest(self, kind: str) -> str:
        """Kill the chunkserver or metaserver that leads the most copysets, and return its process name."""
        reply = await self._cluster.mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest())
        leaders = {server.address: server.leaders for server in reply.chunkservers}
        names = [name for name in self._layout.programs() if name.startswith(kind)]
        name = max(names, key=lambda each: leaders.get(self._layout.address(f"{each}.data"), 0))
        process = self._playground.identity(name)
        if process is None or kill([process]):
            raise FailedPrecondition(f"cannot kill {name}: it has already exited, or is stuck", todo=_SEE_LOGS)
        return name

    async def remove_data(self) -> None:
        """Unmount, detach and delete the demo's file system, snapshot and volumes, as far as they exist."""
        if self._layout.state.metaservers:
            for mount in (await self._host.ListMounts(volumehost_pb2.ListRequest())).mounts:
                if mount.filesystem == FILESYSTEM:
                    await self._host.UnmountFilesystem(volumehost_pb2.UnmountRequest(path=mount.path, force=True))
            with suppress(NotFound):
                await lifecycle.delete(self._cluster, FILESYSTEM)
        await self._remove_volume(mds_pb2.VolumeRef(path=CLONE))
        with suppress(NotFound):
            await self._cluster.mds.snapshots.Delete(snapshots_pb2.DeleteRequest(snapshot=self._snapshot))
        await self._remove_volume(self._volume)

    async def _remove_volume(self, ref: mds_pb2.VolumeRef) -> None:
        namespace = self._cluster.mds.namespace
        with suppress(NotFound):
            volume = (await namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=ref))).volume
            await self._host.Detach(volumehost_pb2.DetachRequest(volume_id=volume.id, force=True))
            await namespace.ReleaseVolume(
                mds_pb2.ReleaseVolumeRequest(volume=ref, holder=holder_messages.for_node(NODE))
            )
            await namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(volume=ref, force=True))

    async def _io[T](self, action: str, work: Callable[[], T]) -> T:
        """Run blocking I/O in a thread. If it hangs, the forced detach in `remove_data` releases that thread."""
        self._reporter.working(action)
        try:
            return await asyncio.wait_for(asyncio.to_thread(work), self._timeout)
        except asyncio.CancelledError:
            self._stop_io.set()
            raise
        except TimeoutError:
            self._stop_io.set()
            raise DeadlineExceeded(f"{action} took longer than {self._timeout:g} s", todo=_SEE_LOGS) from None
        except OSError as error:
            raise CurveError(f"{action} failed: {error}", todo=_SEE_LOGS) from error
