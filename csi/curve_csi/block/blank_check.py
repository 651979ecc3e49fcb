"""Decide whether a device is blank, or holds only the remains of an interrupted mkfs.

A region counts as blank only if it was read successfully and contains zeros. Reads bypass the page cache, and a failed
read is an error. Tools such as blkid would report it as "no signature found".

mkfs is not atomic. If it is killed, the device is neither blank nor a file system, and looks like damaged user data.
The driver therefore writes a marker before mkfs and removes it afterwards. The marker survives the loss of the node.
It is at the last of a few fixed places that the device has, so it is found again after the volume has grown. mkfs.ext4
does not write there. mkfs.xfs may, but only after its superblock, which has a marker of its own (`xfs_in_progress`).

The marker alone proves nothing, because something else may have written to the volume since. The content counts as an
interrupted mkfs only if it has no signature, starts with zeros (mkfs writes the superblock last), and has zeros
wherever mkfs does not write on a device of the sizes that the marker records.

The marker lists the size of the device at each attempt, because the volume may grow between attempts and the places
that mkfs writes depend on the size. This module provides the individual tests, and `filesystem.probe` combines them.
"""

import os
import re
import sys
from collections.abc import Iterable, Sequence

from crc32c import crc32c

from curve_csi.block import zero_scan
from curve_csi.host.commands import run
from curve_storage.errors import CurveError, Unavailable
from curve_storage.units import GiB, KiB, MiB

# Every signature that blkid knows is within the first 4 MiB + 4 KiB (the second LUKS2 header) or the last MiB.
SIGNATURE_REGION_SIZE = 8 * MiB
FIRST_READ_SIZE = 64 * KiB
"""The size in bytes of the first read, which is enough to detect a file system."""
IO_TIMEOUT = 60.0
IDLE_TIMEOUT = 600.0
"""Seconds without progress after which a scan of the device is aborted."""
MARK_SIZE = 4 * KiB
MARK = b"curve-csi: mkfs has begun on this volume and has not ended. Bytes of the volume then: %b\n"
# The marker is 1 MiB before one of these offsets. That avoids the end of the device, of which mkfs clears up to
# 128 KiB, and the copies of ext4's superblock.
_MARK_BOUNDS = (8 * MiB, 32 * MiB, 128 * MiB, GiB)
_MARK = re.compile(MARK.replace(b"%b", rb"([\d ]+)") + rb"\0*")

# The positions of fields in the XFS superblock (struct xfs_dsb).
_XFS_VERSION = slice(100, 102)
_XFS_SECTOR = slice(102, 104)
_XFS_IN_PROGRESS = 126
_XFS_CRC = slice(224, 228)


def size_of(device: str) -> int:
    """Return the size of a device in bytes."""
    descriptor = os.open(device, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.lseek(descriptor, 0, os.SEEK_END)
    finally:
        os.close(descriptor)


async def write(device: str, offset: int, data: bytes) -> None:
    """Write to the device with direct I/O. The data is durable when this returns."""
    command = ["dd", f"of={device}", f"bs={len(data)}", f"seek={offset}", "status=none"]
    options = ["iflag=fullblock", "oflag=direct,seek_bytes", "conv=notrunc,fsync"]
    await run([*command, *options], deadline=IO_TIMEOUT, stdin=data)


async def is_blank(device: str, *, everywhere: bool, exclude: Iterable[tuple[int, int]] = ()) -> bool:
    """Return whether the device contains only zeros, apart from the excluded ranges and an "mkfs has begun" marker.

    Args:
        everywhere: Whether to scan the whole device. Otherwise only the regions that can hold signatures are read,
            which is enough for a volume that was never written.
        exclude: Ranges to skip, as (start, end) in multiples of 4 KiB.

    Raises:
        Unavailable: A part of the device could not be read.
    """
    size = size_of(device)
    skipped = list(exclude)
    # The mkfs of a large device may have written to a place that only a smaller one uses for its marker.
    places = [offset for offset in marker_offsets(size) if not any(start <= offset < end for start, end in skipped)]
    skipped += [(offset, offset + MARK_SIZE) for offset in places]
    if not everywhere and size > 2 * SIGNATURE_REGION_SIZE:
        skipped.append((SIGNATURE_REGION_SIZE, size - SIGNATURE_REGION_SIZE))
    # An empty range splits off a small first read. It reveals a file system, so a volume in use costs only that read.
    skipped.append((FIRST_READ_SIZE, FIRST_READ_SIZE))
    if not await _are_zeros(device, _list_gaps(skipped, size)):
        return False
    # The marker's places were skipped above. Each must hold zeros or a marker.
    blocks = await _read_marker_places(device)
    return all(not any(blocks[offset]) or _parse_marker(blocks[offset], size) for offset in places)


def _list_gaps(ranges: Iterable[tuple[int, int]], size: int) -> list[int]:
    """Return the parts of a device that lie outside `ranges`, as alternating start and end offsets.

    For example, the ranges (2, 5) and (4, 6) of a device of size 9 leave [0, 2, 6, 9].
    """
    gaps = list[int]()
    position = 0
    # The empty range at `size` closes the last gap.
    for start, end in sorted([*ranges, (size, size)]):
        if start > position:
            gaps += [position, start]
        position = max(position, end)
    return gaps


async def _are_zeros(device: str, ranges: Sequence[int]) -> bool:
    """Return whether the ranges, given as alternating start and end offsets, contain only zeros."""
    # Isolated mode without site packages makes the interpreter start quickly.
    command = [sys.executable, "-I", "-S", zero_scan.__file__]
    given = " ".join(map(str, ranges)).encode()
    found = (await run(command, device, deadline=IDLE_TIMEOUT, idle_only=True, stdin=given)).out.strip()
    if found != "zeros" and not found.startswith("data"):
        raise _unreadable(device, found)
    return found == "zeros"


async def read_edges(device: str) -> None:
    """Check that the start and end of the device, where blkid looks for signatures, are readable.

    Raises:
        Unavailable: They are not.
    """
    size = size_of(device)
    for offset in (0, max(0, size - SIGNATURE_REGION_SIZE)):
        await read(device, offset, min(SIGNATURE_REGION_SIZE, size))


async def read(device: str, offset: int, length: int) -> bytes:
    """Read a range aligned to 4 KiB, bypassing the page cache. Raises Unavailable if any part is unreadable."""
    command = ["dd", f"if={device}", "bs=1M", f"skip={offset}", f"count={length}", "status=none"]
    try:
        data = (await run([*command, "iflag=direct,fullblock,skip_bytes,count_bytes"], deadline=IO_TIMEOUT)).data
    except CurveError as error:
        raise _unreadable(device, f"{offset}: {error.what}") from error
    if len(data) != length:
        raise _unreadable(device, f"{offset}: only {len(data)} of {length} bytes were read")
    return data


def _unreadable(device: str, reason: str) -> Unavailable:
    return Unavailable(
        f"the volume cannot be read, so its content is unknown: at byte {reason}",
        where=device,
        todo="Nothing was written to the volume. Check its health; the operation is retried automatically",
    )


def marker_offsets(size: int) -> list[int]:
    """Return where a device of `size` bytes may have the marker of an unfinished mkfs. A new one goes to the last."""
    return [bound - MiB for bound in _MARK_BOUNDS if bound <= size]


def xfs_in_progress(start: bytes, *, marked: bool) -> bool:
    """Return whether the XFS superblock at the start of a device shows that mkfs.xfs was interrupted.

    mkfs.xfs clears the flag sb_inprogress (struct xfs_dsb) with its last write, and the kernel refuses to mount before
    that. The flag counts only if the superblock's checksum is correct. A version 4 superblock has no checksum, so there
    it counts only if `marked`, which says that the driver's own marker of an unfinished mkfs is present.
    """
    sector = bytearray(start[: int.from_bytes(start[_XFS_SECTOR], "big")])
    if len(sector) < _XFS_CRC.stop or sector[_XFS_IN_PROGRESS] != 1:
        return False
    # The low four bits are the version, and the others are feature flags.
    if int.from_bytes(sector[_XFS_VERSION], "big") & 0xF < 5:
        return marked
    stored = int.from_bytes(sector[_XFS_CRC], "little")
    # The checksum covers the whole sector, with its own field set to zero.
    sector[_XFS_CRC] = bytes(4)
    return bool(crc32c(bytes(sector)) == stored)


async def read_marker(device: str) -> list[int]:
    """Read the block with which the driver marks an unfinished mkfs, and return the device size at each attempt.

    The list is empty if there is no such marker.

    Raises:
        Unavailable: The block cannot be read.
    """
    size = size_of(device)
    blocks = await _read_marker_places(device)
    return sorted({recorded for block in blocks.values() for recorded in _parse_marker(block, size)})


async def _read_marker_places(device: str) -> dict[int, bytes]:
    """Return the blocks that may hold a marker, by their offsets."""
    return {offset: await read(device, offset, MARK_SIZE) for offset in marker_offsets(size_of(device))}


def _parse_marker(block: bytes, size: int) -> list[int]:
    """Return the sizes that a block of a device of `size` bytes records, or none if it is no marker."""
    found = _MARK.fullmatch(block)
    if found is None:
        return []
    # A volume never shrinks, so no attempt on this device can have seen a larger size.
    return [recorded for recorded in map(int, found.group(1).split()) if recorded <= size]


async def write_marker(device: str) -> None:
    """Record on the device that mkfs is about to run, so that an interrupted run can be recognized and repeated.

    The first MiB is cleared too, because mkfs refuses to overwrite an earlier attempt. The device must have 8 MiB.
    """
    size = size_of(device)
    sizes = " ".join(map(str, sorted({*await read_marker(device), size})))
    newest = marker_offsets(size)[-1]
    await write(device, newest, (MARK % sizes.encode()).ljust(MARK_SIZE, b"\0"))
    # A marker from before the volume has grown may lie where the larger file system has its metadata.
    await remove_marker(device, keep=newest)
    await write(device, 0, bytes(MiB))


async def remove_marker(device: str, *, keep: int | None = None) -> None:
    """Zero the blocks that mark an unfinished mkfs, if the device has any, except the one at the offset `keep`.

    Call this after mkfs and before any other write, because from then on those blocks may hold the user's data.
    """
    size = size_of(device)
    for offset, block in (await _read_marker_places(device)).items():
        if offset != keep and _parse_marker(block, size):
            await write(device, offset, bytes(MARK_SIZE))
