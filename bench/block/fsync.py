"""Measure the fsync rate and crash safety of file systems on a volume, using a database-like log.

The benchmark appends 8 KiB records, each followed by fdatasync, on volumes that were formatted by the CSI driver's
code. The file systems alternate, and ratios compare runs of the same round. Each volume is then fenced in the middle of
writing, and is reattached, checked and mounted as the driver would do it. The exit status is 1 if a synced record is
missing.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from bench.harness import output
from bench.harness.cluster import BenchmarkCluster, benchmark_cluster, progress, require, workspace
from curve_csi.block import filesystem
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2 as mds
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import GiB, KiB

RECORD = 8 * KiB
PER_FILE = 50
"""Records per log file. Like a database, the log then continues in a new file."""
KINDS = {"ext4": ("ext4", ""), "ext4-fast_commit": ("ext4", "-O fast_commit"), "xfs": ("xfs", "")}
"""The StorageClass parameters (fsType, mkfsOptions) of each tested file system."""


class Log:
    """An append-only log on one of the file systems in `KINDS`. `synced` counts its durable records."""

    def __init__(self, kind: str, directory: Path) -> None:
        self.kind = kind
        self.mount_point = directory
        self.synced = 0

    def mount(self, device: str) -> None:
        """Format the device, or check its existing file system, and mount it."""
        asyncio.run(filesystem.prepare(device, *KINDS[self.kind], read_only=False, written=bool(self.synced)))
        self.mount_point.mkdir(exist_ok=True)
        subprocess.run(["mount", device, self.mount_point], check=True)

    def unmount(self) -> None:
        """Unmount the file system, ignoring the error if it is not mounted."""
        subprocess.run(["umount", self.mount_point], capture_output=True, check=False)

    def _place(self, number: int) -> tuple[Path, int, bytes]:
        file, index = divmod(number, PER_FILE)
        return self.mount_point / str(file), index * RECORD, (number + 1).to_bytes(8) * (RECORD // 8)

    def append(self, seconds: float) -> float:
        """Append and sync records for `seconds`, and return the rate in records per second."""
        before = self.synced
        started = time.monotonic()
        while time.monotonic() - started < seconds:
            path, offset, record = self._place(self.synced)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb", buffering=0) as file:
                os.pwrite(file.fileno(), record, offset)
                os.fdatasync(file)
            if not offset:
                directory = os.open(self.mount_point, os.O_RDONLY)
                try:
                    os.fsync(directory)
                finally:
                    os.close(directory)
            self.synced += 1
        return (self.synced - before) / (time.monotonic() - started)

    def crash(self, fence: Callable[[], object]) -> None:
        """Call `fence` while appending, wait for the writes to fail, and unmount the file system."""
        with ThreadPoolExecutor(1) as pool:
            before = self.synced
            work = pool.submit(self.append, 120)
            while self.synced < before + 10 and not work.done():
                time.sleep(0.01)
            time.sleep(random.uniform(0, 0.1))
            fence()
            with suppress(OSError):
                work.result()
                raise RuntimeError("writes went on although the volume was fenced")
        self.unmount()

    def missing(self) -> int:
        """Return the number of synced records that are missing or corrupt."""
        found = 0
        for path, offset, record in map(self._place, range(self.synced)):
            with suppress(OSError), path.open("rb") as file:
                found += os.pread(file.fileno(), RECORD, offset) == record
        return self.synced - found


async def fence(cluster: BenchmarkCluster, path: str) -> None:
    """Fence the volume's writer by force-attaching the volume to another node, then release it."""
    layout = cluster.playground.layout()
    client = MdsClient(layout.mds_addresses, tls=layout.tls)
    volume = mds.VolumeRef(path=path)
    try:
        await client.namespace.AttachVolume(mds.AttachVolumeRequest(volume=volume, node="other", force=True))
        await client.namespace.ReleaseVolume(mds.ReleaseVolumeRequest(volume=volume))
    finally:
        await client.close()


def after_crashes(cluster: BenchmarkCluster, log: Log, crashes: int) -> str:
    """Crash and recover the volume `crashes` times, and describe the first data loss, or return ""."""
    path = f"/{log.kind}"
    for number in range(1, crashes + 1):
        log.crash(lambda: asyncio.run(fence(cluster, path)))
        cluster.curve("volume", "detach", path)
        try:
            log.mount(cluster.curve("volume", "attach", path))
        except (CurveError, subprocess.CalledProcessError) as error:
            return f"crash {number}: {error}"
        if missing := log.missing():
            return f"crash {number}: {missing} of {log.synced} synced records"
    return ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure")
    parser.add_argument("--rounds", type=int, default=15, help="number of rounds, each half a second per file system")
    parser.add_argument("--crashes", type=int, default=2, help="number of crashes per file system")
    given = parser.parse_args()
    if given.rounds < 2:
        parser.error("--rounds must be 2 or more")
    require("mkfs.ext4", "mkfs.xfs")
    report = progress()
    with workspace(given.dir, report) as directory, benchmark_cluster(directory, report, disk_size=4 * GiB) as cluster:
        logs = [Log(kind, directory / kind) for kind in KINDS]
        try:
            for log in logs:
                log.mount(cluster.attach("fuse", 1, f"/{log.kind}"))
                log.append(0.5)
            report("appending")
            rates: dict[str, list[float]] = {kind: [] for kind in KINDS}
            for number in range(given.rounds):
                for log in logs[:: -1 if number % 2 else 1]:
                    rates[log.kind].append(log.append(0.5))
            report("crashing")
            lost = {log.kind: after_crashes(cluster, log, given.crashes) for log in logs}
        finally:
            for log in logs:
                log.unmount()
    titles = ["FILE SYSTEM", "SYNCS/S", "OF EXT4", "MIDDLE HALF", f"LOST IN {given.crashes} CRASHES"]
    table = output.columns(titles, left=(titles[0], titles[-1]))
    for kind, own in rates.items():
        low, middle, high = statistics.quantiles(one / other for one, other in zip(own, rates["ext4"], strict=True))
        figures = f"{statistics.median(own):.0f}", f"{middle:.2f}", f"{low:.2f} to {high:.2f}"
        table.add_row(kind, *figures, lost[kind] or "nothing")
    output.console(200).print(table)
    sys.exit(any(lost.values()))


if __name__ == "__main__":
    main()
