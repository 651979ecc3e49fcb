"""The shared file system beside the machine's own: `python -m bench.files`.

Each job runs on what it is compared with, and then in a mount of a playground whose store is a directory of the same
disk. Only the ratios mean something. Goals are those of the finished file system.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench import output
from bench.history import ROOT
from bench.rig import Rig, Say, progress, require, rig, workspace
from curve_storage.cli.playground import PlaygroundOptions
from curve_storage.files.model import BLOCK
from curve_storage.objectstore.directory import DirectoryStore
from curve_storage.units import GiB, KiB, MiB

Row = tuple[str, str, float, float, float]
"""What, beside what, the rates of both, the least ratio that is wanted."""
LARGE = 256 * MiB
_SYNCS = 1000


def rate(count: int, work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return count / (time.monotonic() - began)


def creates(folder: Path, count: int, at_once: int) -> float:
    """Per second. Each thread has a directory: the kernel makes one file at a time in each."""

    def make(part: Path) -> None:
        part.mkdir(parents=True)
        for number in range(count // at_once):
            os.close(os.open(part / str(number), os.O_CREAT | os.O_WRONLY))

    with ThreadPoolExecutor(at_once) as pool:
        return rate(count, lambda: list(pool.map(make, [folder / str(n) for n in range(at_once)])))


def synced_writes(path: Path) -> float:
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_DSYNC)
    try:
        os.write(file, bytes(_SYNCS * 4 * KiB))
        return rate(_SYNCS, lambda: [os.pwrite(file, bytes(4 * KiB), n * 4 * KiB) for n in range(_SYNCS)])
    finally:
        os.close(file)


def listing(folder: Path, count: int) -> float:
    return rate(count, lambda: [entry.stat() for entry in os.scandir(folder)])


def writes(path: Path, data: bytes) -> float:
    """MiB per second, with the close."""

    def write() -> None:
        with path.open("wb", buffering=0) as file:
            for _ in range(LARGE // MiB):
                file.write(data)

    return rate(LARGE // MiB, write)


def puts(folder: Path, data: bytes) -> float:
    store, block = DirectoryStore(folder), data * (BLOCK // MiB)

    async def put() -> None:
        await store.prepare()
        await asyncio.gather(*(store.put(str(number), block) for number in range(LARGE // BLOCK)))

    return rate(LARGE // MiB, lambda: asyncio.run(put()))


def cached_reads(path: Path, size: int) -> float:
    buffer = bytearray(size)

    def read() -> None:
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass

    return max(rate(LARGE // MiB, read) for _ in range(4))


def measure(cluster: Rig, directory: Path, count: int, say: Say) -> list[Row]:
    local, ours, other = (directory / name for name in ("local", "ours", "other"))
    local.mkdir()
    asyncio.run(cluster.playground.up(PlaygroundOptions(files=True)))
    cluster.curve("fs", "create", "bench")
    for path in (ours, other):
        cluster.curve("fs", "mount", "bench", str(path))
    say("creates")
    synced, data = synced_writes(local / "synced"), os.urandom(MiB)
    made = {at_once: creates(ours / str(at_once), count, at_once) for at_once in (1, 4, 32)}
    rows: list[Row] = [
        (f"creates, {n} at a time", "local creates", made[n], creates(local / str(n), count, n), 0.4) for n in (1, 4)
    ]
    rows += [
        (f"creates, {n} at a time", "4k dsync writes", made[n], synced, goal)
        for n, goal in ((1, 0.25), (4, 1), (32, 4))
    ]
    say("listing, writes, reads")
    rows.append(("ls -l, cold", "local, cached", listing(other / "1/0", count), listing(local / "1/0", count), 0.3))
    rows.append(("1 MiB writes, close", "the store", writes(ours / "large", data), puts(local / "store", data), 0.6))
    writes(local / "large", data)
    for name, size in (("1 MiB", MiB), ("4 KiB", 4 * KiB)):
        found = cached_reads(ours / "large", size), cached_reads(local / "large", size)
        rows.append((f"{name} cached reads", "page cache", *found, 0.9))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.files", description=__doc__)
    parser.add_argument("--files", type=int, default=3200, help="how many each job of creates makes")
    parser.add_argument("--dir", type=Path, help="on the disk to be measured; default: that of temporary files")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "files.json")
    options = parser.parse_args()
    require()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    say = progress()
    with workspace(options.dir, say) as directory, rig(directory, say, pool_size=GiB) as cluster:
        rows = measure(cluster, directory, options.files, say)
    output.write(options.output, rows)
    table = output.columns(("WHAT", "BESIDE", "OURS/S", "THEIRS/S", "RATIO", "GOAL", ""), left=("WHAT", "BESIDE", ""))
    for what, beside, mine, theirs, goal in rows:
        verdict = "met" if mine >= goal * theirs else "missed"
        table.add_row(what, beside, f"{mine:,.0f}", f"{theirs:,.0f}", f"{mine / theirs:.2f}", f"{goal:g}", verdict)
    output.console(120).print(table)


if __name__ == "__main__":
    main()
