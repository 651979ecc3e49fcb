"""Measure the fsync rate and crash safety of file systems on a volume, using a database-like log.

The benchmark appends 8 KiB records, each followed by fdatasync, on volumes that were formatted by the CSI driver's
code. The file systems alternate, and ratios compare runs of the same round. Each volume is then fenced in the middle of
writing, and is reattached, checked and mounted as the driver would do it. The exit status is 1 if a synced record is
missing.
"""

import argparse
import asyncio
import statistics
import subprocess
import sys
from pathlib import Path

from bench.harness import output
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2 as mds
from curve_storage.rpc import holder_messages
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import GiB
from testkit.playground.cluster import BenchmarkCluster, benchmark_cluster, progress, require, workspace
from testkit.workloads.synced_log import KINDS, Log


async def fence(cluster: BenchmarkCluster, path: str) -> None:
    """Fence the volume's writer by force-attaching the volume to another node, then release it."""
    layout = cluster.playground.layout()
    client = MdsClient(layout.mds_addresses, tls=layout.tls)
    volume = mds.VolumeRef(path=path)
    try:
        await client.namespace.AttachVolume(
            mds.AttachVolumeRequest(volume=volume, holder=holder_messages.for_node("other"), force=True)
        )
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
