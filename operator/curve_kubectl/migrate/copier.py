"""Copy a directory tree or a block device, make the copy durable, and verify it.

`kubectl curve migrate` runs this program in a pod that has the old and the new volume of a PVC. It continues an earlier
attempt on the same target. The last line of its output is the progress or the result.

With `--live`, the application still writes to the source. The program then makes *live passes* until a file appears
that tells it to stop, and saves what it has verified on the target. Without the option, it makes the *last pass*.

rsync creates and deletes files, and copies all metadata. `contents` verifies and updates the data of the files that
exist on both sides, because rsync would either trust their modification times or read both sides completely.

A file's `Version` is its device, inode number, size, mtime and ctime, so the hard links of a file have equal versions.
"""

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
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from curve_kubectl.migrate.contents import Contents, Interrupted, Version, flush, list_files, walk
from curve_kubectl.migrate.state import LIVE_OPTION, READY_REPORT, TOO_SMALL_REPORT, TRUST_OPTION
from curve_storage.errors import Corruption, CurveError, FailedPrecondition, NoSpace
from curve_storage.units import MiB, format_quantity, format_size

_REPORT_SECONDS = 5.0
_SETTLE_SECONDS = 2.0
"""The time between listing the files and reading them in a live pass. The coarsest ctime, of ext4, has seconds."""
_SHORT_PASS_SECONDS = 15.0
_MAX_PASSES_UNTIL_READY = 3
_PAUSE_SECONDS = 30.0
_FULL = 0.95
"""The share of the new volume that the files may fill, so that the application can still write."""
_BLOCK = 4096
_BLKSSZGET = 0x1268
"""The ioctl that returns the logical sector size of a block device."""
_KERNEL_FILE_SYSTEMS = ("ext2/ext3", "xfs")
"""The types of Curve's block volumes, as `stat` names them. The first includes ext4."""
_LOCAL_FILE_SYSTEMS = (*_KERNEL_FILE_SYSTEMS, "btrfs")
"""The file systems on which `Contents` can prove that a file has not changed."""
_RSYNC = (
    *("rsync", "--archive", "--hard-links", "--acls", "--xattrs", "--numeric-ids", "--delete-before"),
    # These attributes belong to the node or to one kind of file system. --acls copies the POSIX ACLs among them.
    *(f"--filter=-x {name}" for name in ("system.*", "security.selinux", "trusted.SGI_*", "btrfs.*")),
)
_RSYNC_INCOMPLETE = (23, 24)
"""The exit statuses for files that could not be copied or have vanished."""
_RSYNC_PROGRESS = re.compile(r"\s*([\d,]+) +\d+% (?:.*xfr#(\d+))?")
"""Matches a line of `--info=progress2`. The groups are the bytes and the number of files copied so far."""
_OTHER_WRITER = "Make sure that nothing else writes to the old volume"


class _Progress:
    """Prints a line every few seconds. Each begins with `prefix`."""

    def __init__(self) -> None:
        self.prefix = ""
        self._due = 0.0

    def report(self, text: str) -> None:
        if time.monotonic() >= self._due:
            self.announce(text)

    def announce(self, text: str) -> None:
        print(f"{self.prefix}{text}", flush=True)
        self._due = time.monotonic() + _REPORT_SECONDS


def _format_share(done: int, total: int) -> str:
    # The kubectl plugin gives up when this text stays the same for long, so it must be precise even for a huge volume.
    return f"{format_size(done)} of {format_size(total)} ({done / max(total, 1):.2%})"


def _file_system_of(path: Path) -> str:
    return subprocess.run(
        ["stat", "--file-system", "--format=%T", path], check=True, capture_output=True, text=True
    ).stdout.strip()


def _refuse_size(cause: str, needed: int) -> NoSpace:
    enough = format_quantity((needed * 5 // 4 // MiB + 64) * MiB)
    return NoSpace(f"{TOO_SMALL_REPORT}: {cause}", todo=f"Cancel the migration, and start it with --size {enough}")


def _run_rsync(
    source: Path, target: Path, *options: str, is_live: bool = False, has_stopped: Callable[[], bool] = lambda: False
) -> Iterator[str]:
    """Yield the lines of rsync's output. Raises CurveError with the first error that it has reported.

    While the source `is_live`, files change under rsync. Its errors are then left to the last pass, unless they would
    certainly recur. Raises Interrupted if `has_stopped` becomes true.
    """
    command = [*_RSYNC, *options, f"{source}/", f"{target}/"]
    first_error = ""
    space_error = ""
    lasting_error = ""
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace", env={**os.environ, "LC_ALL": "C"}
    ) as process:
        for line in process.stdout or ():
            # The output is read to its end, which shows that none of rsync's processes writes any more.
            if has_stopped():
                process.terminate()
            if not line.startswith(("rsync", "file has vanished")):
                yield line.rstrip("\n")
                continue
            if not is_live:
                print(line, end="", flush=True)
            # Keep the first error, unless it is a broken pipe, which only shows that another rsync process failed.
            if not first_error or "Broken pipe" in first_error:
                first_error = line.strip()
            if any(os.strerror(number) in line for number in (errno.ENOSPC, errno.EDQUOT)):
                space_error = line.strip()
            # Reading the default ACL of a directory fails with EACCES if a file has just replaced it.
            lasting = (errno.EIO,) if "ACL_TYPE_DEFAULT" in line else (errno.EACCES, errno.EIO)
            if any(os.strerror(number) in line for number in lasting):
                lasting_error = line.strip()
    if has_stopped():
        raise Interrupted
    if space_error:
        raise OSError(errno.ENOSPC, space_error)
    is_status_tolerated = is_live and process.returncode in _RSYNC_INCOMPLETE
    if lasting_error or (process.returncode and not is_status_tolerated):
        raise CurveError(lasting_error or first_error or f"rsync has exited with the status {process.returncode}")


def verify_metadata(source: Path, target: Path) -> None:
    """Compare the names, types, sizes, times, owners, modes, links, ACLs and attributes. Raises Corruption."""
    first = ""
    for line in _run_rsync(source, target, "--dry-run", "--itemize-changes"):
        first = first or line
    if first:
        raise Corruption(f"the metadata of the copy differs, and rsync would change {first!r}", todo=_OTHER_WRITER)


class TreeCopy:
    """Makes the directory `target` equal to `source`. Its methods raise CurveError or OSError.

    `state` names the file in `target` through which one run tells the next what it has verified. `trust_versions` says
    that the previous run wrote this file after the application had stopped. The files that were unchanged then are not
    read again.
    """

    def __init__(self, source: Path, target: Path, state: str, *, trust_versions: bool = False) -> None:
        self._source = source
        self._target = target
        self._progress = _Progress()
        self._is_local = _file_system_of(source) in _LOCAL_FILE_SYSTEMS
        self._contents = Contents(source, target, is_local=self._is_local)
        self._state = target / state
        self._is_continued = self._contents.load(self._state, trust_versions=trust_versions)
        # The bytes without holes of each distinct file in the latest listing.
        self._allocated: dict[Version, int] = {}

    def follow(self, has_stopped: Callable[[], bool]) -> None:
        """Make live passes until `has_stopped` is true, and save the state. Report when little is left to copy."""
        with suppress(Interrupted):
            # The copy is ready for the application to stop after a short pass, or after the maximum number of passes.
            for _ in range(_MAX_PASSES_UNTIL_READY):
                if (seconds := self._time_live_pass(has_stopped)) < _SHORT_PASS_SECONDS:
                    break
            # Report that, but keep making passes. Other PVCs of the application may take much longer, and the changes
            # must not pile up meanwhile.
            self._progress.prefix = f"{READY_REPORT}: "
            while True:
                self._progress.announce("waiting for the application to stop")
                _pause(max(_PAUSE_SECONDS, seconds), has_stopped)
                seconds = self._time_live_pass(has_stopped)
        self.save()

    def save(self) -> None:
        """Leave the state for the next run."""
        self._sync_target()
        self._contents.save(self._state)

    def _time_live_pass(self, has_stopped: Callable[[], bool]) -> float:
        started = time.monotonic()
        self.make_live_pass(has_stopped, _SETTLE_SECONDS)
        return time.monotonic() - started

    def make_live_pass(self, has_stopped: Callable[[], bool], settle_seconds: float) -> None:
        """Copy and verify what the source holds while it changes. Raises Interrupted once `has_stopped` is true."""
        # First delete the copies whose originals are gone, and let rsync add the new files. rsync must leave existing
        # files alone, or `Contents` would no longer know what they hold.
        files = self._list(is_live=True, has_stopped=has_stopped)
        self._contents.prune(files)
        self._copy(files, "--ignore-existing", is_live=True, has_stopped=has_stopped)
        # Then update and verify the data of all files. The pause lets the file system's clock advance, so that a write
        # after a file has been read gives it another ctime than the listed one.
        files = self._list(is_live=True, has_stopped=has_stopped)
        _pause(settle_seconds, has_stopped)
        self._sync_target()
        self._update(files, is_live=True, has_stopped=has_stopped)

    def make_last_pass(self, *, require_files: bool = False) -> str:
        """Complete and verify the copy of a source that no longer changes, and return a summary.

        With `require_files`, a source without a regular file is an error. On a node that does not have the data of a
        hostPath volume, the kubelet creates an empty directory.
        """
        self._progress.announce("copying what the new volume lacks")
        files = self._list(is_live=False)
        if require_files and not files:
            raise FailedPrecondition(
                "the old volume has no files on this node, so its data is probably on another one",
                todo="Cancel the migration, and start it with another --node. If the volume is empty on every node, "
                "create a new PVC instead",
            )
        read_before = self._contents.bytes_read
        # The first update gives the existing files their sizes and times, so that rsync does not copy them again.
        # The second one verifies the files that rsync has added.
        self._update(files, is_live=False)
        self._copy(files, is_live=False)
        self._sync_target()
        self._update(files, is_live=False)
        self._progress.announce("verifying the metadata")
        verify_metadata(self._source, self._target)
        self._sync_target(with_each_file=True)
        if self._summarize(self._list(is_live=False)) != self._summarize(files):
            raise Corruption("files have changed during the last pass of the copy", todo=_OTHER_WRITER)
        distinct = self._allocated
        return (
            f"copied and verified {len(distinct)} file(s) with {format_size(sum(each.size for each in distinct))}. "
            f"The last pass has read {format_size(self._contents.bytes_read - read_before)}"
        )

    def _summarize(self, files: Mapping[str, Version]) -> Mapping[str, object]:
        """Return what shows a change of the files. Some FUSE file systems make up their inode numbers and ctimes."""
        return files if self._is_local else {path: (each.size, each.mtime) for path, each in files.items()}

    def _list(self, *, is_live: bool, has_stopped: Callable[[], bool] = lambda: False) -> dict[str, Version]:
        files = {}
        self._allocated = {}
        for path, version, allocated in list_files(self._source, is_live=is_live):
            if has_stopped():
                raise Interrupted
            files[path] = version
            self._allocated[version] = allocated
            self._progress.report(f"counting the files: {len(files)} so far")
        return files

    def _copy(
        self,
        files: Mapping[str, Version],
        *options: str,
        is_live: bool,
        has_stopped: Callable[[], bool] = lambda: False,
    ) -> None:
        """Run rsync with these options. Raises NoSpace first if the files of the latest listing do not fit."""
        size = sum(each.size for each in self._allocated)
        allocated = sum(self._allocated.values())
        needed = sum(-(-each // _BLOCK) * _BLOCK for each in self._allocated.values())
        space = os.statvfs(self._target)
        capacity = space.f_blocks * space.f_frsize
        # A last pass that continues a copy may fill the volume completely. That is better than a failure while the
        # application is stopped.
        is_begun = self._is_continued or self._contents.bytes_read
        usable_share = 1 if is_begun and not is_live else _FULL
        if needed > capacity * usable_share:
            raise _refuse_size(f"the files need {format_size(needed)}, and it holds {format_size(capacity)}", needed)
        # With --sparse, rsync writes in small pieces, which is slow on a shared file system.
        sparse = ["--sparse"] if size - allocated >= MiB else []
        # With --inplace, an interrupted copy of a large file is continued.
        options = (*options, *sparse, "--inplace", "--info=progress2")
        for line in _run_rsync(self._source, self._target, *options, is_live=is_live, has_stopped=has_stopped):
            if match := _RSYNC_PROGRESS.match(line):
                share = _format_share(min(int(match[1].replace(",", "")), size), size)
                self._progress.report(f"copying: {share}" + (f", {match[2]} of {len(files)} files" if match[2] else ""))

    def _update(
        self, files: Mapping[str, Version], *, is_live: bool, has_stopped: Callable[[], bool] = lambda: False
    ) -> None:
        before = self._contents.bytes_read

        def report(number: int) -> None:
            if has_stopped():
                raise Interrupted
            self._progress.report(f"verifying: {(self._contents.bytes_read - before) // MiB} MiB, in file {number}")

        self._contents.update(files, report, is_live=is_live)

    def _sync_target(self, *, with_each_file: bool = False) -> None:
        # `sync` is much faster than an fsync of each file, but does not reach a FUSE file system. `with_each_file`
        # covers that case.
        subprocess.run(["sync", "--file-system", self._target], check=True)
        if with_each_file and _file_system_of(self._target) not in _KERNEL_FILE_SYSTEMS:
            for number, (path, status) in enumerate(walk(self._target)):
                if stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode):
                    descriptor = os.open(self._target / path, os.O_RDONLY)
                    try:
                        os.fsync(descriptor)
                    finally:
                        os.close(descriptor)
                self._progress.report(f"syncing the files: {number} so far")


def _pause(seconds: float, has_stopped: Callable[[], bool]) -> None:
    """Wait for some time. Raises Interrupted as soon as `has_stopped` is true."""
    deadline = time.monotonic() + seconds
    while not has_stopped():
        if time.monotonic() >= deadline:
            return
        time.sleep(0.1)
    raise Interrupted


def copy_tree(
    source: Path,
    target: Path,
    state: str,
    *,
    stop_file: Path | None = None,
    require_files: bool = False,
    trust_versions: bool = False,
) -> str:
    """Make the directory `target` equal to `source`, and return a summary. Raises CurveError or OSError.

    With `stop_file`, only make live passes, until that file exists.
    """
    copy = TreeCopy(source, target, state, trust_versions=trust_versions)
    try:
        if stop_file:
            copy.follow(stop_file.exists)
            return "the first pass has ended"
        return copy.make_last_pass(require_files=require_files)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        space = os.statvfs(target)
        raise _refuse_size(error.strerror or "", space.f_blocks * space.f_frsize) from error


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
        # Drop the cached source too, so that the comparison reads both sides from their storage.
        for device in (original, copy):
            device.seek(0)
            flush(device.fileno())
        for offset in range(0, size, MiB):
            progress.report(f"verifying: {_format_share(offset, size)}")
            piece = original.read(MiB)
            if piece != copy.read(len(piece)):
                raise Corruption("the device differs from its copy", todo=_OTHER_WRITER)
    return f"copied and verified {format_size(size)}"


def main() -> None:
    """Copy the directory or device in the first argument to that in the second, and verify the copy."""
    parser = argparse.ArgumentParser()
    parser.add_argument("source", type=Path)
    parser.add_argument("target", type=Path)
    parser.add_argument("--require-files", action="store_true")
    parser.add_argument(TRUST_OPTION, action="store_true")
    parser.add_argument("--state", required=True, metavar="NAME")
    parser.add_argument(LIVE_OPTION, type=Path, metavar="STOP_FILE")
    arguments = parser.parse_args()
    source, target = arguments.source, arguments.target
    try:
        if source.is_dir():
            print(
                copy_tree(
                    source,
                    target,
                    arguments.state,
                    stop_file=arguments.live,
                    require_files=arguments.require_files,
                    trust_versions=arguments.trust_versions,
                )
            )
        else:
            print(copy_device(source, target))
    except (CurveError, OSError, subprocess.CalledProcessError) as error:
        print(error)
        sys.exit(1)


if __name__ == "__main__":
    main()
