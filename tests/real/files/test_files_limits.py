"""What a tenant can make the system keep, on real mounts."""

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack

import pytest
from files_cluster import Files, Mounted, until


def test_unlinked_files_count_while_they_are_open(files: Files, mounted: Mounted) -> None:
    files.curve("fs", "quota", mounted.name, "--tree", "claim", "--size", "1Mi", "--files", "4")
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
