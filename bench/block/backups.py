"""Measure what a backup costs after no change, after 100 scattered writes of 8 KiB, and after `fstrim`.

The sources are a full volume, and shared PVCs with one large file and with many small ones. "Read" is the data that the
backup takes from its source, and "sampled" what it downloads to check the previous backup. The requests to the daemons
and their CPU time include their background work, such as heartbeats. The exit status is 1 if an incremental backup
reads more than 3% of its source, or if the last one does not restore exactly.
"""

import argparse
import asyncio
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.block.backup_rig import STEP_BYTES, BackupRig, backup_rig, make_content
from bench.harness import output
from bench.harness.options import at_least
from curve_storage.fs.admin import lifecycle, quotas
from curve_storage.playground.layout import kind_of
from curve_storage.units import GiB, KiB, MiB
from testkit.playground.cluster import LogFunction, progress, workspace
from testkit.playground.fs_cluster import cold_mount, read_metric, read_samples
from testkit.playground.proc_stats import cpu_seconds

GOAL_PERCENT = 3
_SOURCES = ("volume", "large-file", "small-files")
_VOLUME = "/bench"
_FILESYSTEM = "bench"
_WRITES = 100
_WRITE_BYTES = 8 * KiB
_SMALL_FILE_BYTES = 128 * KiB
_FILES_PER_DIRECTORY = 100


class Cost(NamedTuple):
    """What a backup has taken. The fields are the columns of the result."""

    read_mib: float
    sampled_mib: float
    uploaded_mib: float
    s3_requests: float
    mds_requests: float
    chunkserver_requests: float
    service_cpu_s: float
    mds_cpu_s: float
    chunkserver_cpu_s: float


class Result(NamedTuple):
    title: str
    cost: Cost
    read_percent: float
    is_incremental: bool


class Bench:
    """Changes sources of `size` bytes and backs them up."""

    def __init__(self, rig: BackupRig, size: int, say: LogFunction, *, restores: bool) -> None:
        self.results: list[Result] = []
        self._rig = rig
        self._size = size
        self._say = say
        self._restores = restores
        self._rng = random.Random(1)
        self._last_backup = ""

    async def measure_volume(self) -> None:
        rig = self._rig
        await rig.create(_VOLUME, self._size)
        await self._back_up(_VOLUME, "first", is_incremental=False)
        await self._back_up(_VOLUME, "idle")
        await rig.write(_VOLUME, self._choose_writes())
        await self._back_up(_VOLUME, "writes")
        # The free space is fragmented: each MiB has a gap, which leaves two pieces partly used.
        free = [range(at + 192 * KiB, at + 320 * KiB) for at in range(0, self._size, MiB)]
        await rig.discard(_VOLUME, free)
        await self._back_up(_VOLUME, "gap-in-each-mib", is_incremental=False)
        await rig.discard(_VOLUME, free)
        await rig.write(_VOLUME, self._choose_writes())
        await self._back_up(_VOLUME, "fstrim-and-writes")
        if self._restores:
            await rig.restore(self._last_backup, "/restored", instant=False)
            await rig.compare_and_delete("/restored", _VOLUME)

    async def measure_files(self, mount: Path, name: str, file_bytes: int) -> None:
        source = f"{_FILESYSTEM}/{name}"
        await quotas.create(self._rig.cluster, _FILESYSTEM, name, max_bytes=0)
        step = min(file_bytes, STEP_BYTES)
        contents = ((at, make_content(f"{name} {at}", step)) for at in range(0, self._size, step))
        await asyncio.to_thread(_write_files, mount / name, file_bytes, contents)
        await self._back_up(source, "first", is_incremental=False)
        await self._back_up(source, "idle")
        await asyncio.to_thread(_write_files, mount / name, file_bytes, self._choose_writes().items())
        await self._back_up(source, "writes")
        if self._restores:
            await self._rig.restore(self._last_backup, f"{source}-restored", instant=False)
            command = ["diff", "-r", str(mount / name), str(mount / f"{name}-restored")]
            await asyncio.to_thread(subprocess.run, command, check=True)

    def _choose_writes(self) -> dict[int, bytes]:
        offsets = self._rng.sample(range(0, self._size, _WRITE_BYTES), _WRITES)
        return {offset: self._rng.randbytes(_WRITE_BYTES) for offset in offsets}

    async def _back_up(self, source: str, name: str, *, is_incremental: bool = True) -> None:
        before = self._read_totals()
        await self._rig.back_up(source, name)
        cost = Cost(*(new - old for new, old in zip(self._read_totals(), before, strict=True)))
        self._last_backup = f"{source}@{name}"
        self._say(f"{self._last_backup}: {cost}")
        self.results.append(Result(self._last_backup, cost, 100 * cost.read_mib * MiB / self._size, is_incremental))

    def _read_totals(self) -> Cost:
        rig = self._rig
        layout = rig.layout
        transferred, verified, uploaded = (
            rig.read_metric(f"curve_snapshotclone_{kind}_bytes_total") / MiB
            for kind in ("transferred", "verified", "uploaded")
        )
        members = [name for name in layout.state.processes if kind_of(name) == "mds"]
        samples = [each for name in members for each in read_samples(layout, name)]
        return Cost(
            read_mib=transferred - verified,
            sampled_mib=verified,
            uploaded_mib=uploaded,
            s3_requests=rig.link.requests.total(),
            mds_requests=sum(each.value for each in samples if each.name == "curve_rpc_server_seconds_count"),
            chunkserver_requests=read_metric(layout, "chunkserver1", "curve_wire_server_requests_total"),
            service_cpu_s=cpu_seconds(rig.pids[0]),
            mds_cpu_s=rig.read_cpu_seconds("mds"),
            chunkserver_cpu_s=rig.read_cpu_seconds("chunkserver"),
        )


def _write_files(directory: Path, file_bytes: int, writes: Iterable[tuple[int, bytes]]) -> None:
    """Write to files of `file_bytes` each, at offsets that count through all of them."""
    with ExitStack() as stack:
        open_number = descriptor = -1
        for offset, data in writes:
            number, position = divmod(offset, file_bytes)
            if number != open_number:
                stack.close()
                path = directory / str(number // _FILES_PER_DIRECTORY) / str(number)
                path.parent.mkdir(exist_ok=True)
                descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
                stack.callback(os.close, descriptor)
                open_number = number
            os.pwrite(descriptor, data, position)
    subprocess.run(["sync", directory], check=True)


async def _run(directory: Path, options: argparse.Namespace, say: LogFunction) -> list[Result]:
    size = options.gib * GiB
    file_sizes = {"large-file": size, "small-files": _SMALL_FILE_BYTES}
    shared = [name for name in options.sources if name in file_sizes]
    async with backup_rig(directory, size, 0, say, files=bool(shared)) as rig:
        await rig.run_instances(1)
        bench = Bench(rig, size, say, restores=not options.skip_restores)
        if "volume" in options.sources:
            await bench.measure_volume()
        if shared:
            (store := directory / "objects").mkdir()
            await lifecycle.create(rig.cluster, _FILESYSTEM, store=str(store), options={})
            stack = ExitStack()
            try:
                mount = cold_mount(rig.layout, _FILESYSTEM, directory / "mount")
                path = await asyncio.to_thread(stack.enter_context, mount)
                for name in shared:
                    await bench.measure_files(path, name, file_sizes[name])
            finally:
                await asyncio.to_thread(stack.close)
        return bench.results


def _show(results: list[Result]) -> None:
    titles = [name.replace("_", " ").replace("mib", "MiB") for name in Cost._fields]
    table = output.columns(("backup", "read %", *titles), left=("backup",))
    for each in results:
        table.add_row(each.title, f"{each.read_percent:.2f}", *(f"{round(value, 2):g}" for value in each.cost))
    output.console(200).print(table)


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.block.backups", description=__doc__)
    parser.add_argument("--gib", type=at_least(1), default=4, help="the size of each source; the goal is for 4 GiB")
    parser.add_argument("--sources", nargs="+", choices=_SOURCES, default=_SOURCES, help="shared PVCs need root")
    parser.add_argument("--skip-restores", action="store_true", help="do not restore and compare the last backups")
    parser.add_argument("--dir", type=Path, help="a directory with room for three times all sources")
    return parser.parse_args(argv)


def main() -> None:
    options = parse_arguments()
    say = progress()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with workspace(options.dir, say) as directory:
        results = asyncio.run(_run(directory, options, say))
    _show(results)
    sys.exit(any(each.is_incremental and each.read_percent > GOAL_PERCENT for each in results))


if __name__ == "__main__":
    main()
