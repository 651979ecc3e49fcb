"""Whether a device holds anything at all, and whether what it holds is only a file system that was never finished.

Only what has been read and is zero counts as blank. Reads pass the page cache by and a failed one is an error: tools
that look for signatures take it for "nothing found".

mkfs is not atomic: killed half-way it leaves a device that is neither blank nor a file system, and looks like data that
somebody has damaged. So a mark is written before it and taken away when there is a file system, at the end of the first
GiB, where neither mkfs.ext4 nor mkfs.xfs writes. It survives the node and stays in its place when the volume grows.

The mark alone proves nothing, for somebody else may have written to the volume since. So what is there counts as
unfinished only when it has no signature, begins with zeros (where mkfs puts its superblock last), and is zero wherever
mkfs does not write on a device of the sizes that the mark names.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Sequence

from crc32c import crc32c

from curve_csi.block import zero_scan
from curve_csi.host.commands import run
from curve_storage.errors import CurveError, Unavailable
from curve_storage.units import GiB, KiB, MiB

# Every signature that blkid knows lies in the first 4 MiB + 4 KiB (the second header of LUKS2) or the last MiB.
EDGE = 8 * MiB
FIRST_LOOK = 64 * KiB
DEADLINE = 60.0
STANDSTILL = 600.0
MARK_SIZE = 4 * KiB
MARK = b"curve-csi: mkfs has begun on this volume and has not ended. Bytes of the volume then: %b\n"
_MARK = re.compile(MARK.replace(b"%b", rb"([\d ]+)") + rb"\0*")

_XFS_VERSION, _XFS_SECTOR, _XFS_IN_PROGRESS, _XFS_CRC = slice(100, 102), slice(102, 104), 126, slice(224, 228)


def size_of(device: str) -> int:
    """Bytes."""
    descriptor = os.open(device, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.lseek(descriptor, 0, os.SEEK_END)
    finally:
        os.close(descriptor)


async def write(device: str, offset: int, data: bytes) -> None:
    """Durable when it returns."""
    command = ["dd", f"of={device}", f"bs={len(data)}", f"seek={offset}", "status=none"]
    options = ["iflag=fullblock", "oflag=direct,seek_bytes", "conv=notrunc,fsync"]
    await run([*command, *options], deadline=DEADLINE, given=data)


async def is_blank(device: str, *, everywhere: bool, but: Iterable[tuple[int, int]] = ()) -> bool:
    """Whether all of it reads as zeros, except for a mark and what lies in `but`: (start, end) in multiples of 4 KiB.
    Without `everywhere` only where signatures are, which is enough for a volume that was never written. Raises
    Unavailable when any part of that cannot be read."""
    size = size_of(device)
    place = mark_place(size)
    # a file system shows itself in the first piece, so a volume in use costs one small read
    skipped = [*but, (FIRST_LOOK, FIRST_LOOK), (place, place + MARK_SIZE), (size, size)]
    if not everywhere and size > 2 * EDGE:
        skipped.append((EDGE, size - EDGE))
    ranges, done = list[int](), 0
    for start, end in sorted(skipped):
        if start > done:
            ranges += [done, start]
        done = max(done, end)
    if not await _zeros(device, ranges):
        return False
    return not any(await read(device, place, MARK_SIZE)) or bool(await marked(device))


async def _zeros(device: str, ranges: Sequence[int]) -> bool:
    # isolated and without site packages: it takes no time to start
    command = [sys.executable, "-I", "-S", zero_scan.__file__, device]
    given = " ".join(map(str, ranges)).encode()
    found = (await run(command, deadline=STANDSTILL, standstill=True, given=given)).out.strip()
    if found != "zeros" and not found.startswith("data"):
        raise _unreadable(device, found)
    return found == "zeros"


async def read_edges(device: str) -> None:
    """Raises Unavailable when signatures may be there that cannot be read."""
    size = size_of(device)
    for offset in (0, max(0, size - EDGE)):
        await read(device, offset, min(EDGE, size))


async def read(device: str, offset: int, length: int) -> bytes:
    """From the storage itself. Raises Unavailable when any part of it cannot be read. Multiples of 4 KiB."""
    command = ["dd", f"if={device}", "bs=1M", f"skip={offset}", f"count={length}", "status=none"]
    try:
        data = (await run([*command, "iflag=direct,fullblock,skip_bytes,count_bytes"], deadline=DEADLINE)).data
    except CurveError as error:
        raise _unreadable(device, f"{offset}: {error.what}") from error
    if len(data) != length:
        raise _unreadable(device, f"{offset}: only {len(data)} bytes of {length} came")
    return data


def _unreadable(device: str, reason: str) -> Unavailable:
    return Unavailable(
        f"the volume cannot be read, so nobody knows what it holds: at byte {reason}",
        where=device,
        todo="Nothing was written to it. See the volume's health; it is tried again",
    )


def mark_place(size: int) -> int:
    """Its offset in a device of `size` bytes. mkfs.ext4 clears the last 64 KiB of a device, mkfs.xfs the last 128."""
    return min(size, GiB) - MiB


def xfs_in_progress(start: bytes, *, marked: bool) -> bool:
    """sb_inprogress in an undamaged superblock (struct xfs_dsb): mkfs.xfs clears it with its last write, and the kernel
    never mounts it before. Version 4 has no checksum, so there the mark has to say the same."""
    sector = bytearray(start[: int.from_bytes(start[_XFS_SECTOR], "big")])
    if len(sector) < _XFS_CRC.stop or sector[_XFS_IN_PROGRESS] != 1:
        return False
    if int.from_bytes(sector[_XFS_VERSION], "big") & 0xF < 5:
        return marked
    stored = int.from_bytes(sector[_XFS_CRC], "little")
    sector[_XFS_CRC] = bytes(4)
    return bool(crc32c(bytes(sector)) == stored)


async def marked(device: str) -> list[int]:
    """The device's bytes at each mkfs that has begun since there was a file system; none without a mark. Raises
    Unavailable."""
    size = size_of(device)
    found = _MARK.fullmatch(await read(device, mark_place(size), MARK_SIZE))
    return [then for then in map(int, found.group(1).split()) if then <= size] if found else []


async def begin(device: str) -> None:
    """Before mkfs. What an interrupted one has left at the start is cleared, for mkfs refuses to overwrite it."""
    size = size_of(device)
    sizes = " ".join(map(str, sorted({*await marked(device), size})))
    await write(device, mark_place(size), (MARK % sizes.encode()).ljust(MARK_SIZE, b"\0"))
    await write(device, 0, bytes(MiB))


async def end(device: str) -> None:
    """After mkfs, and before anybody else writes: the place of the mark is theirs from now on."""
    if await marked(device):
        await write(device, mark_place(size_of(device)), bytes(MARK_SIZE))
