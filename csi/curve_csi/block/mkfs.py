"""The command that makes a file system, and where on a volume it writes."""

from __future__ import annotations

import errno
import getopt
import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from curve_csi.host.commands import run
from curve_storage.errors import Internal
from curve_storage.units import format_size

# Making takes as long as the volume is large, and begins anew when it is ended. So only a tool that has stood still for
# so many seconds is.
STANDSTILL = 600.0
# mke2fs(8); the last -E counts, and -R is its old name
_EXT4_OPTIONS = "b:ce:g:i:jl:m:no:qr:s:t:d:vC:DE:FG:I:J:KL:M:N:O:R:ST:U:Vz:"


def command(kind: str, words: Sequence[str]) -> list[str]:
    """Without the device. Blocks never written read as zeros, so there is nothing to discard and no table to clear
    beforehand; `words` are the user's options, which go before the driver's except for `discard`. Pure."""
    if kind == "xfs":
        return ["mkfs.xfs", "-q", "-K", *words]
    extended, others = ["lazy_itable_init=1", "lazy_journal_init=1"], []
    try:
        pairs, rest = getopt.getopt(list(words), _EXT4_OPTIONS)
    except getopt.GetoptError:
        pairs, rest = [], list(words)  # mkfs says itself what is wrong
    for option, value in pairs:
        if option in ("-E", "-R"):
            extended.append(value)
        else:
            others += [option, value] if f"{option[1]}:" in _EXT4_OPTIONS else [option]
    # discarding would take the mark away under which an interrupted mkfs is known
    return ["mkfs.ext4", "-q", "-m", "0", "-E", ",".join([*extended, "nodiscard"]), *others, *rest]


async def written(kind: str, words: Sequence[str], size: int) -> list[tuple[int, int]]:
    """(start, end) of every part that mkfs writes on a device of `size` bytes, in multiples of 4 KiB: found by letting
    it write to a sparse file. Raises Internal when it does not."""
    with _sparse_file(size) as image:
        path = f"/proc/{os.getpid()}/fd/{image}"
        try:
            await run([*command(kind, words), path], deadline=STANDSTILL, standstill=True)
        except Internal as error:
            raise Internal(
                f"a trial of mkfs, which shows what an interrupted one has left on the volume, fails: {error.what}",
                where=f"a sparse file of {format_size(size)} in {tempfile.gettempdir()}",
                todo="See the message: it is about mkfsOptions or the space there",
            ) from error
        found, end = [], 0
        while end < size:
            try:
                start = os.lseek(image, end, os.SEEK_DATA)
            except OSError:  # ENXIO: no data follow
                break
            end = os.lseek(image, start, os.SEEK_HOLE)
            found.append((start & -4096, end + 4095 & -4096))
        return found


@contextmanager
def _sparse_file(size: int) -> Iterator[int]:
    """Its descriptor. It is in memory only where the disk's file system has no file as large (ext4: above 16 TiB), for
    mkfs can write 2 GiB."""
    with tempfile.TemporaryFile() as on_disk, os.fdopen(os.memfd_create("curve-csi-mkfs"), "wb") as in_memory:
        image = on_disk.fileno()
        try:
            os.truncate(image, size)
        except OSError as error:
            if error.errno != errno.EFBIG:
                raise
            image = in_memory.fileno()
            os.truncate(image, size)
        yield image
