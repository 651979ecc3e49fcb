"""Attach 50 volumes to one node, verify I/O on all of them at once, and measure the memory of each.

Requires root. A volume's memory is that of its data process, without the program files that all of them share.
"""

import argparse
import hashlib
import mmap
import os
import statistics
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from bench.scale.report import Report
from curve_storage.client.cluster import Cluster
from curve_storage.playground.layout import NODE
from curve_storage.proto import mds_pb2, volumehost_pb2
from curve_storage.rpc import holder_messages
from curve_storage.rpc.volumehost_client import volume_host_stub
from curve_storage.units import GiB, KiB, MiB, parse_size
from curve_storage.volumehost.metrics import anonymous_memory
from testkit.playground.cluster import benchmark_cluster, progress, require, workspace
from testkit.playground.fs_cluster import TIMEOUT, on_cluster, read_metric

REQUEST_BYTES = 256 * KiB
CHART_REQUEST_MIB = 64
"""The memory that the Helm chart requests for each volume."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--volumes", type=int, default=50)
    parser.add_argument("--size", type=parse_size, default=8 * MiB, help="bytes to write to each volume")
    parser.add_argument("--dir", type=Path, default=None, help="directory for the cluster's disks")


async def attach(host_socket: Path, path: str, cluster: Cluster) -> volumehost_pb2.Attachment:
    """Create a volume and attach it as a loop device, with the calls that the CSI driver makes."""
    namespace = cluster.mds.namespace
    await namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=path, size=GiB), timeout=TIMEOUT)
    request = mds_pb2.AttachVolumeRequest(volume=mds_pb2.VolumeRef(path=path), holder=holder_messages.for_node(NODE))
    granted = await namespace.AttachVolume(request, timeout=TIMEOUT)
    wanted = volumehost_pb2.AttachRequest(
        volume_id=granted.volume.id, path=path, epoch=granted.epoch, backend=volumehost_pb2.BACKEND_LOOP
    )
    reply: volumehost_pb2.AttachReply = await volume_host_stub(host_socket).Attach(wanted, timeout=TIMEOUT)
    return reply.attachment


def content(device: str, offset: int) -> bytes:
    """Return data that differs for every device and offset, so that a misdirected request is noticed."""
    return hashlib.shake_128(f"{device} {offset}".encode()).digest(REQUEST_BYTES)


def transfer(device: str, size: int, *, write: bool) -> bool:
    """Write or read the start of a device, bypassing the page cache. Return whether all data was as expected."""
    with open(os.open(device, os.O_RDWR | os.O_DIRECT), "r+b", 0) as file, mmap.mmap(-1, REQUEST_BYTES) as aligned:
        for offset in range(0, size, REQUEST_BYTES):
            if write:
                aligned[:] = content(device, offset)
            moved = (os.pwritev if write else os.preadv)(file.fileno(), [aligned], offset)
            if moved != REQUEST_BYTES or aligned[:] != content(device, offset):
                return False
        os.fsync(file.fileno())
    return True


def run(arguments: argparse.Namespace, report: Report) -> None:
    require()
    count = arguments.volumes
    log = progress()
    with (
        workspace(arguments.dir, log) as directory,
        benchmark_cluster(directory, log, disk_size=(count * 5 // 4 + 4) * GiB, sparse=True) as cluster,
    ):
        layout = cluster.playground.layout()
        with report.timed(f"Create and attach {count} volumes"):
            attached = [on_cluster(layout, partial(attach, layout.host_socket, f"/volume-{n}")) for n in range(count)]
        idle = [anonymous_memory(each.pid) / MiB for each in attached]
        devices = [each.device for each in attached]
        with report.timed("Write to all volumes, then read them"), ThreadPoolExecutor(count) as threads:
            written = list(threads.map(partial(transfer, size=arguments.size, write=True), devices))
            read = list(threads.map(partial(transfer, size=arguments.size, write=False), devices))
        report.check("Every volume returns what was written to it", all(written + read))
        used = [anonymous_memory(each.pid) / MiB for each in attached]
        report.check("No data process was replaced", all(used))
        for number, mebibytes in enumerate(used):
            report.figure(f"Memory of /volume-{number}", mebibytes, "MiB")
        report.figure("Memory per volume before its first I/O, mean", statistics.mean(idle), "MiB")
        report.figure("Memory per volume after the I/O, mean", statistics.mean(used), "MiB", at_most=CHART_REQUEST_MIB)
        total = read_metric(layout, "volumehost", "curve_volumehost_memory_bytes")
        report.figure("Memory of the volume host with all its processes", total / MiB, "MiB")
