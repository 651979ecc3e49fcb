"""Create the volumes of a chaos run and the verifying loads that use them."""

import asyncio
import json
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, MiB
from e2e.chaos.environment import FILESYSTEM, ChaosEnvironment
from e2e.chaos.load_generators import (
    DirectFile,
    FilePerBlock,
    FioJob,
    FioLoad,
    Load,
    Opener,
    ShadowLoad,
    child_access,
    direct_access,
    nbd_access,
)
from e2e.chaos.shadow import Shadow
from testkit.testcluster.command import run

RAW = "/raw"
FILES = "/files"
NBD = "/nbd"
NBD_FIO = "/nbd-fio"
VOLUMES = (RAW, FILES, NBD, NBD_FIO)
RESILIENT = (RAW, FILES, NBD)
"""Volumes whose data process may be killed. fio's NBD client is excluded because it does not reconnect."""
DIRECTORY = "data"
"""The quota directory of the shared file system that the loads use."""
_LARGE_FILE = "large-file"
_SMALL_FILES = "small-files"
SHARED_TARGETS: dict[str, Opener] = {_LARGE_FILE: DirectFile, _SMALL_FILES: FilePerBlock}
"""The entries of that directory, and how each is accessed."""

_FIO_SIZE = 2 * MiB
_FIO_RATE = 60
_WORKERS = 3
_REQUEST_INTERVAL = 0.05
_PER_CHUNK = CHUNK_SIZE // BLOCK_SIZE
# The areas span several chunks and thus several copysets. The last one crosses a chunk boundary.
_AREAS = [(n * _PER_CHUNK + 100, 256) for n in (8, 15, 30, 63)] + [(40 * _PER_CHUNK - 64, 128)]
_VOLUME_GIB = 2
_UNWRITTEN = range(64 * _PER_CHUNK, 128 * _PER_CHUNK)
# A run that looks for leaks must stop filling its volumes early, because more data needs more memory and descriptors.
_UNWRITTEN_WITH_ALL_FEATURES = _UNWRITTEN[: 6 * _PER_CHUNK]
_FILE_BLOCKS = 4096
_SMALL_FILE_COUNT = 200
_SMALL_FILE_INTERVAL = 0.3
_WRITE_BACK = 120.0
_SETUP = 180.0


@dataclass
class Workloads:
    """The loads of a run, and the device and mount point of the volume that has an ext4 file system."""

    loads: list[Load]
    device: str
    mount_point: Path

    @property
    def shadows(self) -> dict[str, Shadow]:
        """The shadow copies, by the path of a volume or the name of an entry in the shared file system."""
        return {load.shadow.where: load.shadow for load in self.loads if isinstance(load, ShadowLoad)}

    def finish(self) -> list[str]:
        """Unmount the ext4 file system, run fsck on it, and return a message for each problem."""
        done = subprocess.run(["umount", self.mount_point], capture_output=True, text=True, timeout=_WRITE_BACK)
        if done.returncode:
            return [f"{self.mount_point}: {done.stderr.strip()}"]
        checked = subprocess.run(
            ["e2fsck", "-fn", self.device], capture_output=True, text=True, errors="replace", timeout=_WRITE_BACK
        )
        if checked.returncode:
            return [f"e2fsck -fn of the volume {FILES}: {checked.stdout.strip()[-500:]}"]
        return []


async def create(world: ChaosEnvironment, seed: int) -> Workloads:
    """Create and attach the volumes, format one with ext4, and return the loads without starting them."""
    attached = dict(zip(VOLUMES, await asyncio.gather(*(_attach(world, volume) for volume in VOLUMES)), strict=True))
    device = attached[FILES]["device"]
    directory = world.directory / "files"
    await asyncio.to_thread(_make_filesystem, device, directory)
    fio = {key: value for key, value in os.environ.items() if not key.startswith("CURVE_")}
    work = world.directory / "fio"

    def job(name: str, *target: str) -> FioJob:
        return FioJob(list(target), work / name, _FIO_SIZE, _FIO_RATE)

    def shadow(name: str, number: int, areas: list[tuple[int, int]], unwritten: range = range(0)) -> Shadow:
        return Shadow(areas, seed * 16 + number, name, unwritten)

    unwritten = _UNWRITTEN_WITH_ALL_FEATURES if world.standby else _UNWRITTEN
    socket = attached[NBD_FIO]["nbd_socket"]
    loads: list[Load] = [
        FioLoad("fio raw", RAW, job("raw", f"--filename={attached[RAW]['device']}", "--ioengine=libaio"), fio),
        FioLoad("fio files", FILES, job("files", f"--filename={directory / 'fio'}", "--ioengine=libaio"), fio),
        FioLoad("fio nbd", NBD_FIO, job("nbd", "--ioengine=nbd", f"--uri=nbd+unix:///nbd-fio?socket={socket}"), fio),
        ShadowLoad(
            "shadow raw", RAW, direct_access(Path(attached[RAW]["device"])), shadow(RAW, 1, _AREAS, unwritten),
            workers=_WORKERS, pace=_REQUEST_INTERVAL,
        ),
        ShadowLoad(
            "shadow files", FILES, direct_access(directory / "shadow"), shadow(FILES, 2, [(0, _FILE_BLOCKS)]),
            workers=_WORKERS, pace=_REQUEST_INTERVAL,
        ),
        ShadowLoad(
            "shadow nbd", NBD, nbd_access(Path(attached[NBD]["nbd_socket"]), "nbd"),
            shadow(NBD, 3, _AREAS, unwritten), workers=_WORKERS, pace=_REQUEST_INTERVAL,
        ),
    ]  # fmt: skip
    if world.keys:
        shared = await _mount_encrypted_files(world)
        loads += [
            ShadowLoad(
                "shadow large file", FILESYSTEM, child_access(DirectFile, shared / _LARGE_FILE),
                shadow(_LARGE_FILE, 4, [(0, _FILE_BLOCKS)]), workers=_WORKERS, pace=_REQUEST_INTERVAL,
            ),
            ShadowLoad(
                "shadow small files", FILESYSTEM, child_access(FilePerBlock, shared / _SMALL_FILES),
                shadow(_SMALL_FILES, 5, [(0, _SMALL_FILE_COUNT)]), workers=1, pace=_SMALL_FILE_INTERVAL,
            ),
        ]  # fmt: skip
    return Workloads(loads, device, directory)


async def _mount_encrypted_files(world: ChaosEnvironment) -> Path:
    """Create and mount an encrypted file system, and return the directory with the targets of its loads."""
    directory = world.mount_point / DIRECTORY

    async def mounted() -> str | None:
        await world.curve("fs", "create", FILESYSTEM, "--encrypted")
        await world.curve("fs", "quota", FILESYSTEM, "--directory", DIRECTORY, "--size", "8Gi")
        await world.curve("fs", "mount", FILESYSTEM, str(world.mount_point))
        return None

    await world.wait_until(f"{FILESYSTEM} to be mounted", _SETUP, mounted)
    await asyncio.to_thread((directory / _LARGE_FILE).write_bytes, bytes(_FILE_BLOCKS * BLOCK_SIZE))
    await asyncio.to_thread((directory / _SMALL_FILES).mkdir)
    return directory


async def _attach(world: ChaosEnvironment, volume: str) -> dict[str, str]:
    answer: dict[str, str] = {}

    async def created() -> str | None:
        """Create the volume. This is idempotent, so it can be retried."""
        size = f"{_VOLUME_GIB if volume in (RAW, NBD) else 1}Gi"
        await world.curve("volume", "create", volume, "--size", size, *(["--encrypted"] if world.keys else []))
        return None

    async def attached() -> str | None:
        nonlocal answer
        nbd = ["--nbd"] if volume in (NBD, NBD_FIO) else []
        answer = json.loads(await world.curve("volume", "attach", volume, *nbd, "--output", "json"))
        return None

    # Retry the commands, because on a busy machine they may fail during a leader election.
    await world.wait_until(f"{volume} to be created", _SETUP, created)
    await world.wait_until(f"{volume} to be attached", _SETUP, attached)
    return answer


def _make_filesystem(device: str, directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    options = ["-q", "-m", "0", "-N", "1024", "-J", "size=8", "-E", "lazy_itable_init=0,nodiscard"]
    run(["mkfs.ext4", *options, device], timeout=300)
    run(["mount", "-t", "ext4", "-o", "noatime", device, directory], timeout=120)
    with (directory / "shadow").open("wb") as file:
        for _ in range(_FILE_BLOCKS // 256):
            file.write(bytes(256 * BLOCK_SIZE))
        file.flush()
        os.fsync(file.fileno())


def first_problem(loads: list[Load]) -> str | None:
    return next((problem.what for load in loads for problem in load.problems), None)
