"""Measure what backups store: the increment after scattered writes.

Sizes are those of all objects in the backup store. The exit status is 1 if a goal is missed or the last backup does not
restore exactly.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import sys
from pathlib import Path

from bench.block.snapshots import Figure, print_figures
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.backups import BackupClient
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.snapshotclone.store.repository import PREFIX
from curve_storage.units import GiB, KiB, MiB
from testkit.playground.cluster import UP_TIMEOUT, LogFunction, progress, workspace

_VOLUME = "/bench"
_RESTORED = "/bench-restored"
_WRITES = 100
_WRITE_BYTES = 8 * KiB
_STEP_BYTES = 4 * MiB
_TIMEOUT_SECONDS = 600


def _initial_content(offset: int) -> bytes:
    """Return a part of the volume that is like no other, and that compresses to half its size."""
    data = random.Random(offset).randbytes(_STEP_BYTES // 2)
    return b"".join(data[at : at + 2 * KiB] + bytes(2 * KiB) for at in range(0, len(data), 2 * KiB))


async def _measure(playground: Playground, directory: Path, size: int, say: LogFunction) -> list[Figure]:
    store = directory / "backups"
    options = PlaygroundOptions(
        chunkservers=1, disk_size=3 * size + 2 * GiB, sparse=True, volumehost=False, backup_store=str(store)
    )
    layout = await playground.up(options, timeout=UP_TIMEOUT)
    cluster = Cluster(ClientConfig(mds=layout.mds_addresses, tls=layout.tls))
    client = BackupClient(cluster.mds, layout.tls)
    rng = random.Random(1)

    def stored_mib() -> float:
        return sum(path.stat().st_size for path in (store / PREFIX).rglob("*") if path.is_file()) / MiB

    async def back_up(name: str) -> float:
        before = stored_mib()
        request = backups_pb2.CreateBackupRequest(volume=mds_pb2.VolumeRef(path=_VOLUME), name=name)
        await client.wait((await client.rpc.Create(request)).id)
        say(f"the {name} backup has added {(added := stored_mib() - before):,.1f} MiB")
        return added

    try:
        await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=_VOLUME, size=size))
        volume = await BlockVolume.open(cluster, path=_VOLUME, timeout=_TIMEOUT_SECONDS)
        for offset in range(0, size, _STEP_BYTES):
            await volume.write(offset, _initial_content(offset))
        full = await back_up("full")
        writes = {at: rng.randbytes(_WRITE_BYTES) for at in rng.sample(range(0, size, _WRITE_BYTES), _WRITES)}
        for offset, data in writes.items():
            await volume.write(offset, data)
        await volume.close()
        increment = await back_up("incremental")
        request = backups_pb2.RestoreRequest(backup=f"{_VOLUME}@incremental", target=backups_pb2.Target(path=_RESTORED))
        await client.wait((await client.rpc.Restore(request)).id)
        await _check_restored(cluster, size, writes)
    finally:
        await cluster.close()
    return [
        Figure(
            f"Percent uploaded after {_WRITES} writes of 8 KiB",
            100 * increment / full,
            at_most=3,
            detail=f"{increment:,.1f} / {full:,.1f} MiB",
        ),
    ]


async def _check_restored(cluster: Cluster, size: int, writes: dict[int, bytes]) -> None:
    volume = await BlockVolume.open(cluster, path=_RESTORED, read_only=True, timeout=_TIMEOUT_SECONDS)
    for start in range(0, size, _STEP_BYTES):
        expected = bytearray(_initial_content(start))
        for offset, data in writes.items():
            if start <= offset < start + _STEP_BYTES:
                expected[offset - start : offset - start + len(data)] = data
        if bytes(await volume.read(start, _STEP_BYTES)) != expected:
            sys.exit(f"the restored volume differs in the {_STEP_BYTES} bytes from offset {start}")
    await volume.close()


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block.backups", description=__doc__)
    parser.add_argument("--gib", type=int, default=4, help="the size of the volume; the goals are those for 4 GiB")
    parser.add_argument("--dir", type=Path, help="a directory with room for three times that")
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    say = progress()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with workspace(options.dir, say) as directory:
        playground = Playground(directory / "playground", say)
        try:
            figures = asyncio.run(_measure(playground, directory, options.gib * GiB, say))
        finally:
            asyncio.run(playground.down(delete=True))
    print_figures(figures)
    sys.exit(any("missed" in figure.row() for figure in figures))


if __name__ == "__main__":
    main()
