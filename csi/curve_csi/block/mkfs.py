"""Build the mkfs command line, and determine which parts of a device it writes.

The latter serves to recognize an interrupted mkfs. The driver writes a *marker* to the device before mkfs, and removes
it afterwards. A device that still has it may be formatted again if all its other data lies in those parts (see
`blank_check`).
"""

import errno
import getopt
import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from curve_csi.host.commands import run
from curve_storage.errors import Internal, Unavailable
from curve_storage.system import headroom, syscalls
from curve_storage.units import GiB, MiB, format_size

# mkfs takes time in proportion to the volume's size, and starts over after an interruption. It is therefore killed only
# after this many seconds without progress.
IDLE_TIMEOUT = 600.0
# The getopt string of mke2fs(8). Only the last -E takes effect, and -R is its old name.
_EXT4_OPTIONS = "b:ce:g:i:jl:m:no:qr:s:t:d:vC:DE:FG:I:J:KL:M:N:O:R:ST:U:Vz:"


def command(kind: str, words: Sequence[str]) -> list[str]:
    """Return the mkfs command without the device. The user's options `words` override the driver's, except discard.

    Unwritten blocks read as zeros, so there is no need to discard the device or to initialize tables in advance. A
    volume may move to any node, so the default features that Linux 5.14 lacks are turned off. The metadata of
    ext4 is packed at the start, because spread over the volume it would allocate every second segment.
    """
    return _xfs_command(words) if kind == "xfs" else _ext4_command(words)


def _xfs_command(words: Sequence[str]) -> list[str]:
    # `nrext64` is the feature that Linux 5.14 lacks. mkfs.xfs would refuse the option if the user has given it too.
    features = [] if any("nrext64" in word for word in words) else ["-i", "nrext64=0"]
    # -K turns the discard off.
    return ["mkfs.xfs", "-q", "-K", *features, *words]


def _ext4_command(words: Sequence[str]) -> list[str]:
    # mke2fs uses only the last -E, so the user's extended options are merged with the driver's into one.
    extended = ["lazy_itable_init=1", "lazy_journal_init=1"]
    others = []
    try:
        pairs, rest = getopt.getopt(list(words), _EXT4_OPTIONS)
    except getopt.GetoptError:
        # Pass invalid options on, so that mkfs reports the error.
        pairs = []
        rest = list(words)
    # -G chooses another layout of the metadata. With -G 1, packing it yields a file system with wrong block counts.
    if "-G" not in dict(pairs):
        extended.append("packed_meta_blocks=1")
    for option, value in pairs:
        if option in ("-E", "-R"):
            extended.append(value)
        else:
            takes_value = f"{option[1]}:" in _EXT4_OPTIONS
            others += [option, value] if takes_value else [option]
    # `nodiscard` comes after the user's options, because a discard would erase the marker by which an interrupted mkfs
    # is recognized. `-m 0` reserves no blocks for root, and `orphan_file` is the feature that Linux 5.14 lacks. Without
    # -b, a small volume with sectors of 512 bytes would get blocks of 1 KiB, and keep them however much it grows.
    return [
        "mkfs.ext4",
        "-q",
        "-b",
        "4096",
        "-m",
        "0",
        "-O",
        "^orphan_file",
        "-E",
        ",".join([*extended, "nodiscard"]),
        *others,
        *rest,
    ]


async def written_ranges(kind: str, words: Sequence[str], size: int) -> list[tuple[int, int]]:
    """Return the (start, end) ranges, aligned to 4 KiB, that mkfs writes on a device of `size` bytes.

    They are found by running mkfs on a sparse file. Raises Unavailable if the node's disk lacks room for that, and
    Internal if it fails.
    """
    _check_headroom(size)
    with _sparse_file(size) as image:
        # The file has no name, so mkfs opens it through this process's descriptor.
        path = f"/proc/{os.getpid()}/fd/{image}"
        try:
            await run(command(kind, words), path, deadline=IDLE_TIMEOUT, idle_only=True)
        except Internal as error:
            raise Internal(
                "cannot check the volume for the remains of an interrupted mkfs: a trial run of mkfs failed: "
                f"{error.what}",
                where=f"a sparse file of {format_size(size)} in {tempfile.gettempdir()}",
                todo="Check mkfsOptions, and the free space in that directory",
            ) from error
        found = []
        end = 0
        while end < size:
            try:
                start = os.lseek(image, end, os.SEEK_DATA)
            # ENXIO means that no data follows.
            except OSError:
                break
            end = os.lseek(image, start, os.SEEK_HOLE)
            # Round outwards to multiples of 4 KiB.
            found.append((start // 4096 * 4096, (end + 4095) // 4096 * 4096))
        return found


def _check_headroom(size: int) -> None:
    """Raise Unavailable if a trial run of mkfs for a device of `size` bytes could make the kubelet evict pods."""
    directory = Path(tempfile.gettempdir())
    # The most that mkfs writes by default is the log of XFS, which takes 1/2048 of the device within these bounds.
    needed = min(max(size // 2048, 64 * MiB), 2 * GiB)
    # No database is involved: this borrows the limit on what one may write to a nearly full node disk.
    if headroom.is_node_disk(directory) and headroom.room_for_database(directory, 0) < needed:
        raise Unavailable(
            "cannot check the volume for the remains of an interrupted mkfs: the node's disk has no room for a trial "
            "run of mkfs",
            where=str(directory),
            todo=f"Free {headroom.MIN_FREE:.0%} of that disk plus {format_size(needed)}, or move the pod",
        )


@contextmanager
def _sparse_file(size: int) -> Iterator[int]:
    """Yield the descriptor of a temporary sparse file of `size` bytes.

    mkfs can write 2 GiB, so the file is kept in memory only if the disk's file system does not support that size (above
    16 TiB for ext4).
    """
    with tempfile.TemporaryFile() as on_disk, os.fdopen(syscalls.memfd_create("curve-csi-mkfs"), "wb") as in_memory:
        image = on_disk.fileno()
        try:
            os.truncate(image, size)
        except OSError as error:
            if error.errno != errno.EFBIG:
                raise
            image = in_memory.fileno()
            os.truncate(image, size)
        yield image
