"""Copy a directory tree or a block device, make the copy durable, and verify it.

`kubectl curve migrate` runs this program in a pod that has the old and the new volume of a PVC. It continues an earlier
attempt on the same target. The last line of its output is the progress or the result.
"""

from __future__ import annotations

import argparse
import errno
import fcntl
import os
import re
import stat
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from curve_storage.errors import Corruption, CurveError, FailedPrecondition, NoSpace
from curve_storage.units import MiB, format_size

_REPORT_SECONDS = 5.0
_BLKSSZGET = 0x1268
"""The ioctl that returns the logical sector size of a block device."""
_RSYNC = (
    *("rsync", "--archive", "--hard-links", "--acls", "--xattrs", "--numeric-ids", "--delete"),
    # These attributes belong to the node or to one kind of file system. --acls copies the POSIX ACLs among them.
    *(f"--filter=-x {name}" for name in ("system.*", "security.selinux", "trusted.SGI_*", "btrfs.*")),
)
_RSYNC_PROGRESS = re.compile(r"\s*([\d,]+) +\d+% (?:.*xfr#(\d+))?")
"""Matches a line of `--info=progress2`. The groups are the bytes and the number of files copied so far."""


class _Progress:
    """Prints a line every few seconds."""

    def __init__(self) -> None:
        self._due = 0.0

    def report(self, text: str) -> None:
        if time.monotonic() >= self._due:
            print(text, flush=True)
            self._due = time.monotonic() + _REPORT_SECONDS


def _format_share(done: int, total: int) -> str:
    # The kubectl plugin gives up when this text stays the same for long, so it must be precise even for a huge volume.
    return f"{format_size(done)} of {format_size(total)} ({done / max(total, 1):.2%})"


def _walk(root: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield the relative path and status of each directory and regular file, with one of a file's hard links."""
    pending = [Path()]
    linked = set()
    while pending:
        directory = pending.pop()
        yield directory, (root / directory).stat()
        with os.scandir(root / directory) as entries:
            for entry in entries:
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    pending.append(directory / entry.name)
                elif stat.S_ISREG(status.st_mode) and (status.st_dev, status.st_ino) not in linked:
                    if status.st_nlink > 1:
                        linked.add((status.st_dev, status.st_ino))
                    yield directory / entry.name, status


def _flush(descriptor: int) -> None:
    """Make a file durable, and drop it from the kernel's cache, so that the verification reads what was stored."""
    os.fsync(descriptor)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def _measure(source: Path) -> tuple[int, int, int]:
    """Return the number of regular files, the sum of their sizes, and that sum without their holes."""
    files = size = allocated = 0
    progress = _Progress()
    for _, status in _walk(source):
        if stat.S_ISREG(status.st_mode):
            files += 1
            size += status.st_size
            allocated += min(status.st_size, status.st_blocks * 512)
        progress.report(f"counting the files: {files} so far")
    return files, size, allocated


def _run_rsync(source: Path, target: Path, *options: str) -> Iterator[str]:
    """Yield the lines of rsync's output. Raises CurveError with the first error that it has reported."""
    command = [*_RSYNC, *options, f"{source}/", f"{target}/"]
    cause = ""
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace", env={**os.environ, "LC_ALL": "C"}
    ) as process:
        for line in process.stdout or ():
            if line.startswith(("rsync", "file has vanished")):
                print(line, end="", flush=True)
                # Keep the first error, unless it is a broken pipe, which only shows that another rsync process failed.
                if not cause or "Broken pipe" in cause:
                    cause = line.strip()
            else:
                yield line.rstrip("\n")
    if any(os.strerror(number) in cause for number in (errno.ENOSPC, errno.EDQUOT)):
        raise NoSpace(
            f"the new volume is full: {cause}", todo="Cancel the migration, and start it with a larger --size"
        )
    if process.returncode:
        raise CurveError(cause or f"rsync has exited with the status {process.returncode}")


class _Verifier:
    """Compares files of `size` bytes in total with their copies, and reports its progress."""

    def __init__(self, size: int) -> None:
        self._progress = _Progress()
        self._size = size
        self._files = self._done = 0

    def is_same(self, original: BinaryIO, copy: BinaryIO) -> bool:
        """Make `copy` durable, and return whether it begins with all of `original`."""
        _flush(copy.fileno())
        self._files += 1
        while True:
            self._progress.report(f"verifying: {_format_share(self._done, self._size)}, in file {self._files}")
            piece = original.read(MiB)
            if not piece or piece != copy.read(len(piece)):
                # The files match if the loop ended at the end of `original`, and not at a difference.
                return not piece
            self._done += len(piece)


def verify_contents(source: Path, target: Path, size: int) -> None:
    """Sync the copy in `target` to disk, and compare the contents of its files with those in `source`.

    `size` is the total size of the files in bytes.

    Raises:
        Corruption: Files differ. Their copies are truncated, so that the next attempt does not skip them.
    """
    verifier = _Verifier(size)
    different = 0
    first = ""
    for path, status in _walk(source):
        if stat.S_ISDIR(status.st_mode):
            descriptor = os.open(target / path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
            continue
        with (source / path).open("rb") as original, (target / path).open("rb") as copy:
            if not verifier.is_same(original, copy):
                # rsync skips a file whose size and time match, so it would never repair this one.
                os.truncate(target / path, 0)
                different = different + 1
                first = first or str(path)
    if different:
        raise Corruption(
            f"{different} file(s) differ from their copies, such as {first!r}",
            todo="Make sure that nothing else writes to the old volume",
        )


def verify_metadata(source: Path, target: Path) -> None:
    """Compare the names, types, sizes, times, owners, modes, links, ACLs and attributes. Raises Corruption."""
    print("verifying the metadata", flush=True)
    first = ""
    for line in _run_rsync(source, target, "--dry-run", "--itemize-changes"):
        first = first or line
    if first:
        raise Corruption(
            f"the metadata of the copy differs, and rsync would change {first!r}",
            todo="Make sure that nothing else writes to the old volume",
        )


def copy_tree(source: Path, target: Path, *, require_files: bool = False) -> str:
    """Make the directory `target` equal to `source`, and return a summary. Raises CurveError or OSError.

    With `require_files`, a source without a regular file is an error. On a node that does not have the data of a
    hostPath volume, the kubelet creates an empty directory.
    """
    files, size, allocated = _measure(source)
    if require_files and not files:
        raise FailedPrecondition(
            "the hostPath volume has no files on this node, so its data is probably on another one",
            todo="Cancel the migration, and start it with another --node. If the volume is empty on every node, create "
            "a new PVC instead",
        )
    space = os.statvfs(target)
    if allocated > space.f_blocks * space.f_frsize:
        raise NoSpace(
            f"the files need {format_size(allocated)}, but the new volume holds "
            f"{format_size(space.f_blocks * space.f_frsize)}",
            todo="Cancel the migration, and start it with a larger --size",
        )
    # With --sparse, rsync writes in small pieces, which is slow on a shared file system.
    sparse = ["--sparse"] if size - allocated >= MiB else []
    progress = _Progress()
    # With --inplace, a repeated copy needs no space for a second version of a large file.
    for line in _run_rsync(source, target, *sparse, "--inplace", "--info=progress2"):
        if match := _RSYNC_PROGRESS.match(line):
            share = _format_share(min(int(match[1].replace(",", "")), size), size)
            progress.report(f"copying: {share}" + (f", {match[2]} of {files} files" if match[2] else ""))
    # This is much faster than the fsync of each file that follows, but does not reach a FUSE file system.
    subprocess.run(["sync", "--file-system", target], check=True)
    verify_contents(source, target, size)
    verify_metadata(source, target)
    return f"copied and verified {files} file(s) with {format_size(size)}"


def _sector_size(device: BinaryIO) -> int:
    return int(struct.unpack("i", fcntl.ioctl(device, _BLKSSZGET, bytes(4)))[0])


def copy_device(source: Path, target: Path) -> str:
    """Copy the device `source` to the beginning of `target`, and return a summary. Raises CurveError or OSError."""
    with source.open("rb") as original, target.open("r+b") as copy:
        size = original.seek(0, os.SEEK_END)
        available = copy.seek(0, os.SEEK_END)
        if size > available:
            raise NoSpace(
                f"the old device has {size} bytes, but the new one only {available}",
                todo="Cancel the migration, and start it with a larger --size",
            )
        if (sector := _sector_size(original)) != _sector_size(copy):
            raise FailedPrecondition(
                f"the old device has sectors of {sector} bytes and the new one of {_sector_size(copy)}, "
                "so a partition table or file system on it could become unreadable",
                todo=f'Cancel the migration, and choose a StorageClass with sectorSize: "{sector}"',
            )
        progress = _Progress()
        original.seek(0)
        for offset in range(0, size, MiB):
            piece = original.read(MiB)
            copy.seek(offset)
            # Skipping equal pieces keeps a thin volume thin, and avoids writing again what an earlier attempt has.
            if piece != copy.read(len(piece)):
                copy.seek(offset)
                copy.write(piece)
            progress.report(f"copying: {_format_share(offset, size)}")
        copy.flush()
        original.seek(0)
        copy.seek(0)
        # Drop the cached source too, so that the comparison reads both sides from their storage.
        _flush(original.fileno())
        if not _Verifier(size).is_same(original, copy):
            raise Corruption(
                "the device differs from its copy", todo="Make sure that nothing else writes to the old volume"
            )
    return f"copied and verified {format_size(size)}"


def main() -> None:
    """Copy the directory or device in the first argument to that in the second, and verify the copy."""
    parser = argparse.ArgumentParser()
    parser.add_argument("source", type=Path)
    parser.add_argument("target", type=Path)
    parser.add_argument("--require-files", action="store_true")
    arguments = parser.parse_args()
    try:
        if arguments.source.is_dir():
            print(copy_tree(arguments.source, arguments.target, require_files=arguments.require_files))
        else:
            print(copy_device(arguments.source, arguments.target))
    except (CurveError, OSError, subprocess.CalledProcessError) as error:
        print(error)
        sys.exit(1)


if __name__ == "__main__":
    main()
