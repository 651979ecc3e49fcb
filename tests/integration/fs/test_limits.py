"""Test on real mounts that a tenant cannot bypass a quota with files that are unlinked but still open."""

import os
import tempfile
from contextlib import ExitStack

import pytest

from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until


def test_unlinked_open_files_count_against_quota(files: FsPlayground, mounted: MountedFilesystem) -> None:
    files.curve("fs", "quota", mounted.name, "--directory", "claim", "--size", "1Mi", "--files", "4")
    claim = mounted.one / "claim"
    with ExitStack() as stack:
        for _ in range(3):
            file = stack.enter_context(tempfile.TemporaryFile(dir=claim, buffering=0))
            file.write(bytes(256 * 1024))
            os.fsync(file.fileno())
        assert os.statvfs(claim).f_bfree * 4 == os.statvfs(claim).f_blocks
        with pytest.raises(OSError, match="No space"):
            os.open(claim, os.O_TMPFILE | os.O_RDWR)
        files.curve("fs", "fsck", mounted.name)
    until(lambda: (os.statvfs(claim).f_bfree, os.statvfs(claim).f_ffree) == (os.statvfs(claim).f_blocks, 3))


def test_removing_or_replacing_an_open_file_does_not_free_its_quota(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    files.curve("fs", "quota", mounted.name, "--directory", "claim", "--size", "1Mi")
    claim = mounted.one / "claim"
    for name in ("removed", "replaced", "closed", "empty"):
        (claim / name).write_bytes(b"" if name == "empty" else bytes(256 * 1024))
    with open(claim / "removed", "rb"), open(claim / "replaced", "rb"):
        (claim / "removed").unlink()
        (claim / "empty").rename(claim / "replaced")
        assert os.statvfs(claim).f_bfree * 4 == os.statvfs(claim).f_blocks
        (claim / "closed").unlink()
        until(lambda: os.statvfs(claim).f_bfree * 2 == os.statvfs(claim).f_blocks)
    until(lambda: os.statvfs(claim).f_bfree == os.statvfs(claim).f_blocks)
