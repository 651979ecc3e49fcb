"""Tests for deciding when a volume may be formatted, using real mkfs, blkid and fsck on sparse files."""

import asyncio
import itertools
import os
import re
import shlex
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from crc32c import crc32c

from curve_csi.block import blank_check, filesystem, mkfs
from curve_csi.block.capabilities import SMALLEST_FILESYSTEMS
from curve_csi.host.commands import run
from curve_storage.errors import (
    AlreadyExists,
    DeadlineExceeded,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    Unavailable,
)
from curve_storage.units import GiB, KiB, MiB, TiB

pytestmark = pytest.mark.medium

# mkfs.xfs requires at least 300 MiB.
SIZE = 320 * MiB


@pytest.fixture(autouse=True)
def system_tools(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:/usr/sbin:/sbin")


@pytest.fixture
def device(tmp_path: Path) -> Path:
    made = tmp_path / "device"
    with made.open("wb") as file:
        file.truncate(SIZE)
    return made


def put(device: Path, offset: int, data: bytes) -> None:
    with device.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def sound(device: Path, kind: str) -> bool:
    check = {"ext4": ["e2fsck", "-f", "-n"], "xfs": ["xfs_repair", "-n", "-f"]}
    return subprocess.run([*check[kind], device], capture_output=True).returncode == 0


async def unfinished(device: Path, kind: str, words: Sequence[str] = (), *, written: bool = True) -> bool:
    """Return whether the device is not blank but may still be formatted."""
    if await blank_check.is_blank(str(device), everywhere=written):
        return False
    return await filesystem.probe(str(device), kind, words, written=written) == ""


async def interrupted(device: Path, kind: str, words: Sequence[str] = ()) -> None:
    """Simulate a mkfs that was interrupted before its last write, the superblock."""
    await blank_check.write_marker(str(device))
    await run([*mkfs.command(kind, words), str(device)], deadline=60)
    put(device, 0, bytes(4 * KiB))


async def prepare(device: Path, kind: str = "ext4", options: str = "", **more: bool) -> None:
    await filesystem.prepare(str(device), kind, options, **{"read_only": False, **more})


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
async def test_blank_volume_is_formatted_only_once(device: Path, kind: str) -> None:
    with pytest.raises(FailedPrecondition, match="blank"):
        await prepare(device, kind, read_only=True)
    assert await blank_check.is_blank(str(device), everywhere=True)
    await prepare(device, kind, "-L 'my volume'")
    assert sound(device, kind)
    made = (await run(["blkid", "-p", "-o", "export", str(device)], deadline=30)).out
    assert "LABEL" in made
    await prepare(device, kind, "-L other")
    assert (await run(["blkid", "-p", "-o", "export", str(device)], deadline=30)).out == made
    with pytest.raises(AlreadyExists):
        await prepare(device, "xfs" if kind == "ext4" else "ext4")


@pytest.mark.parametrize("offset", [0, 100 * KiB, 7 * MiB, SIZE // 2 + 5, SIZE - 3 * MiB, SIZE - 1])
async def test_data_without_signature_is_never_formatted(device: Path, offset: int) -> None:
    put(device, offset, b"!")
    with pytest.raises(FailedPrecondition, match="holds data"):
        await prepare(device)
    put(device, offset, b"\0")
    assert await blank_check.is_blank(str(device), everywhere=True)


async def test_unallocated_volume_is_checked_only_at_signature_offsets(device: Path) -> None:
    for offset, expected in ((SIZE // 2, True), (SIZE - 5 * MiB, False)):
        put(device, offset, b"!")
        assert await blank_check.is_blank(str(device), everywhere=False) is expected


async def test_volume_with_partition_table_is_never_formatted(device: Path) -> None:
    # Write one MBR partition entry, followed by the MBR signature.
    put(device, 446, bytes([0x80, 0, 2, 0, 0x83, 0, 0, 0]) + (2048).to_bytes(4, "little") * 2)
    put(device, 510, b"\x55\xaa")
    with pytest.raises(FailedPrecondition, match="dos"):
        await prepare(device)


async def test_short_read_is_not_treated_as_blank(device: Path) -> None:
    with pytest.raises(Unavailable, match="only 4096 of 8192 bytes were read"):
        await blank_check.read(str(device), SIZE - 4 * KiB, 8 * KiB)


def superblock(device: Path, change: Callable[[bytearray], None]) -> None:
    """Modify the XFS superblock and update its checksum."""
    with device.open("rb") as file:
        sector = bytearray(file.read(512))
    change(sector)
    sector[224:228] = bytes(4)
    sector[224:228] = crc32c(bytes(sector)).to_bytes(4, "little")
    put(device, 0, bytes(sector))


async def test_xfs_marked_in_progress_is_reformatted(device: Path) -> None:
    subprocess.run(["mkfs.xfs", "-q", "-K", "-L", "old", device], check=True)

    def begun(sector: bytearray) -> None:
        sector[126] = 1

    superblock(device, begun)
    await prepare(device, "xfs")
    assert sound(device, "xfs")
    assert "LABEL" not in (await run(["blkid", "-p", "-o", "export", str(device)], deadline=30)).out


async def test_corrupt_xfs_superblock_is_not_treated_as_unfinished(device: Path) -> None:
    subprocess.run(["mkfs.xfs", "-q", "-K", "-L", "old", device], check=True)
    # Set the in-progress flag without updating the superblock's checksum.
    put(device, 126, b"\1")
    await prepare(device, "xfs")
    assert "LABEL=old" in (await run(["blkid", "-p", "-o", "export", str(device)], deadline=30)).out


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 8, 20, 100, 1024, 10240])
async def test_format_marker_survives_mkfs_and_volume_growth(device: Path, kind: str, size: int) -> None:
    os.truncate(device, size * GiB)
    await interrupted(device, kind)
    os.truncate(device, (size + 1) * GiB)
    assert await unfinished(device, kind, written=False)


@pytest.mark.parametrize(
    ("kind", "mebibytes"),
    [*(("ext4", size) for size in (8, 9, 31, 47, 127, 129, 511, 1023, 1500)), ("xfs", 300), ("xfs", 1023)],
)
async def test_interrupted_mkfs_of_small_volume_is_redone_after_growth(device: Path, kind: str, mebibytes: int) -> None:
    for size in (mebibytes, mebibytes + 1, 5 * mebibytes):
        os.truncate(device, size * MiB)
        assert await filesystem.probe(str(device), kind, written=False) == ""
        await interrupted(device, kind)
    await prepare(device, kind, written=False)
    assert sound(device, kind)
    assert not await blank_check.read_marker(str(device))


@pytest.mark.parametrize(("kind", "size"), SMALLEST_FILESYSTEMS.items())
async def test_smallest_volume_gets_a_journal_and_a_smaller_one_is_refused(device: Path, kind: str, size: int) -> None:
    os.truncate(device, size - MiB)
    with pytest.raises(FailedPrecondition, match=f"Expand the volume to {size // MiB}Mi"):
        await prepare(device, kind)
    os.truncate(device, size)
    await prepare(device, kind)
    assert sound(device, kind)
    if kind == "ext4":
        superblock = (await run(["dumpe2fs", "-h", str(device)], deadline=30)).out
        assert "has_journal" in superblock and re.search(r"Block size:\s+4096", superblock)


@pytest.mark.parametrize(("mebibytes", "is_grown"), [(513, False), (530, True)])
async def test_ext4_is_checked_for_growth_only_if_it_can_grow(device: Path, mebibytes: int, is_grown: bool) -> None:
    os.truncate(device, 512 * MiB)
    await prepare(device, written=False)
    os.truncate(device, mebibytes * MiB)
    for expected in (is_grown, False):
        os.utime(device, (0, 0))
        await filesystem.grow_unmounted(str(device))
        assert bool(device.stat().st_mtime) == expected


async def test_mkfs_write_ranges_are_found_for_volumes_over_16_tib() -> None:
    parts = await mkfs.written_ranges("ext4", ["-E", "packed_meta_blocks=0"], 17 * TiB)
    assert parts[0][0] == 0
    assert parts[-1][0] > 16 * TiB


async def test_trial_run_of_mkfs_leaves_headroom_on_node_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    blocks = 32 * GiB // 4096
    nearly_full = os.statvfs_result((4096, 4096, blocks, blocks // 6, blocks // 6, 1000, 1000, 1000, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: nearly_full)
    monkeypatch.setattr("curve_storage.system.headroom.is_node_disk", lambda path: True)
    assert await mkfs.written_ranges("xfs", [], 10 * GiB)
    with pytest.raises(Unavailable, match="no room for a trial run"):
        await mkfs.written_ranges("xfs", [], 4 * TiB)


async def test_blank_check_accepts_more_ranges_than_fit_on_command_line(device: Path) -> None:
    os.truncate(device, GiB)
    parts = [(start, start + 4 * KiB) for start in range(0, GiB, 8 * KiB)]
    put(device, 600 * MiB, b"!")
    assert await blank_check.is_blank(str(device), everywhere=True, exclude=parts)
    put(device, 600 * MiB + 4 * KiB, b"!")
    assert not await blank_check.is_blank(str(device), everywhere=True, exclude=parts)


async def test_failed_mkfs_trial_run_reports_cause(device: Path) -> None:
    await interrupted(device, "ext4")
    with pytest.raises(Internal, match=r"a trial run of mkfs.*no_such_feature"):
        await prepare(device, options="-O no_such_feature")


async def test_unparsable_mkfs_options_are_rejected(device: Path) -> None:
    with pytest.raises(InvalidArgument, match="mkfsOptions"):
        await prepare(device, options="-L 'my volume")
    assert await blank_check.is_blank(str(device), everywhere=True)


async def test_formatting_succeeds_after_rejected_mkfs_options_are_corrected(device: Path) -> None:
    with pytest.raises(Internal, match="exit code 1"):
        await prepare(device, options="-b 17")
    await prepare(device, options="-b 4096")
    assert sound(device, "ext4")


async def test_tool_is_killed_only_when_it_makes_no_progress() -> None:
    works = "import time\nend = time.monotonic() + 2.5\nwhile time.monotonic() < end: pass\nprint('done')"
    assert (await run(["python3", "-c", works], deadline=1, idle_only=True)).out == "done\n"
    with pytest.raises(DeadlineExceeded, match="made no progress for"):
        await run(["sleep", "60"], deadline=0.3, idle_only=True)
    with pytest.raises(DeadlineExceeded, match="did not finish"):
        await run(["python3", "-c", works], deadline=0.5)


def encrypted(device: Path) -> None:
    header = (
        b"LUKS\xba\xbe\x00\x01" + b"aes".ljust(32, b"\0") + b"xts-plain64".ljust(32, b"\0") + b"sha256".ljust(32, b"\0")
    )
    put(device, 0, header + bytes(3) + b"\x10" + bytes(84) + b"6bd6f4a0-2a3c-4f1a-8a3b-000000000001")


OTHERS: dict[str, Callable[[Path], object]] = {
    "LUKS": encrypted,
    "swap": lambda device: subprocess.run(["mkswap", device], check=True, capture_output=True),
    "a database": lambda device: put(device, 0, os.urandom(8 * MiB)),
    "a database that leaves its first block free": lambda device: put(device, 8 * KiB, os.urandom(64 * MiB)),
    "one sector far behind": lambda device: put(device, SIZE - 20 * MiB, b"precious"),
}


@pytest.mark.parametrize("other", OTHERS)
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
async def test_data_written_after_interrupted_mkfs_is_not_overwritten(device: Path, kind: str, other: str) -> None:
    await interrupted(device, kind)
    assert await unfinished(device, kind)
    OTHERS[other](device)
    before = device.stat().st_mtime_ns
    with pytest.raises(FailedPrecondition, match="blkdiscard"):
        await prepare(device, kind)
    assert device.stat().st_mtime_ns == before, "something was written"


async def test_rejected_mkfs_options_leave_volume_blank(device: Path) -> None:
    with pytest.raises(Internal):
        await prepare(device, options="-O no_such_feature")
    assert await blank_check.is_blank(str(device), everywhere=True)
    # The driver removes the marker in the same way before the volume is used as a raw block device.
    await blank_check.remove_marker(str(device))
    assert device.read_bytes() == bytes(SIZE)


async def test_volume_can_be_formatted_with_another_type_after_rejected_mkfs_options(device: Path) -> None:
    with pytest.raises(Internal):
        await prepare(device, options="-O no_such_feature")
    await prepare(device, "xfs")
    assert sound(device, "xfs")


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
async def test_mkfs_interrupted_before_and_after_volume_growth_is_redone_unless_data_exists(
    device: Path, kind: str
) -> None:
    for size in (1, 2):
        os.truncate(device, size * GiB)
        await interrupted(device, kind)
    put(device, GiB + 200 * MiB, b"!")
    with pytest.raises(FailedPrecondition, match="holds data"):
        await prepare(device, kind)
    put(device, GiB + 200 * MiB, b"\0")
    await prepare(device, kind)
    assert sound(device, kind)


@pytest.mark.parametrize("options", ["-E stride=16,stripe-width=64", "-FEdiscard", "-L x -E nodiscard -E stride=16"])
async def test_extended_mkfs_options_preserve_format_marker(device: Path, options: str) -> None:
    words = shlex.split(options)
    await interrupted(device, "ext4", words)
    assert await unfinished(device, "ext4", words)
    await prepare(device, options=options)
    told = (await run(["dumpe2fs", "-h", str(device)], deadline=60)).out
    assert ("RAID stride:              16" in told) is ("stride" in options)


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
async def test_formatting_a_large_volume_allocates_few_segments(kind: str) -> None:
    ranges = await mkfs.written_ranges(kind, [], 256 * GiB)
    assert 0 < len({segment for start, end in ranges for segment in range(start // GiB, (end - 1) // GiB + 1)}) <= 16


@pytest.mark.parametrize("options", ["", "-G 1", "-G 64", "-O ^flex_bg"])
async def test_ext4_is_consistent_with_any_layout_of_its_metadata(tmp_path: Path, options: str) -> None:
    (image := tmp_path / "image").touch()
    os.truncate(image, 4 * GiB)
    await run([*mkfs.command("ext4", options.split()), str(image)], deadline=60)
    await run(["e2fsck", "-fn", str(image)], deadline=60)


async def test_unfinished_xfs_without_checksums_is_reformatted(device: Path) -> None:
    await prepare(device, "xfs", "-m crc=0 -L old")
    put(device, 126, b"\1")
    assert await filesystem.probe(str(device), "xfs") == "xfs"
    superblock_then = await blank_check.read(str(device), 0, 4 * KiB)
    await blank_check.write_marker(str(device))
    put(device, 0, superblock_then)
    assert await unfinished(device, "xfs")
    await prepare(device, "xfs", "-m crc=0")
    assert sound(device, "xfs")


async def test_ext4_whose_growth_was_interrupted_is_repaired_with_all_files(device: Path, tmp_path: Path) -> None:
    """resize2fs is killed at various points, as by a node crash, and the PVC may grow again before staging."""
    source = tmp_path / "source"
    state = tmp_path / "state"
    source.mkdir()
    for number in range(50):
        (source / f"file{number}").write_bytes(os.urandom(20_000))
    await prepare(device, options=f"-d {source}")
    killed = 0
    for delay, again in itertools.product((0.0, 0.01, 0.03, 0.06, 0.1, 0.2), (100, 120)):
        subprocess.run(["cp", "--sparse=always", device, state], check=True)
        os.truncate(state, 100 * GiB)
        growth = asyncio.create_task(filesystem.grow_unmounted(str(state)))
        while not growth.done() and not await filesystem.is_resize_interrupted(str(state)):
            await asyncio.sleep(0.002)
        await asyncio.sleep(delay)
        growth.cancel()
        await asyncio.gather(growth, return_exceptions=True)
        interrupted = await filesystem.is_resize_interrupted(str(state))
        killed += interrupted
        os.truncate(state, again * GiB)
        assert await filesystem.is_resize_interrupted(str(state)) == interrupted
        await prepare(state)
        assert sound(state, "ext4")
        listed = (await run(["debugfs", "-R", "ls -p /", str(state)], deadline=30)).out
        assert listed.count("/file") == 50
        assert not await filesystem.is_resize_interrupted(str(state))
    assert killed


async def test_existing_filesystem_overrides_type_from_volume_attributes(device: Path) -> None:
    await prepare(device, "ext4")
    with pytest.raises(AlreadyExists):
        await prepare(device, "xfs")
    assert await filesystem.prepare(str(device), "xfs", "", read_only=False, strict=False) == "ext4"
