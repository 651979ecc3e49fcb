"""Test failing O_DIRECT writes."""

import errno
import os

import pytest

from curve_storage.units import MiB
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem
from tests.integration.fs.random_io import opened, read_file

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(300)]


def test_a_failed_direct_write_keeps_what_another_mount_has_appended(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    files.curve("fs", "quota", mounted.name, "--size", "1Mi")
    (mounted.other / "filler").write_bytes(os.urandom(MiB // 2))
    (mounted.one / "file").write_bytes(b"first")
    with opened(mounted.one / "file", os.O_WRONLY | os.O_DIRECT) as descriptor:
        with opened(mounted.other / "file", os.O_WRONLY | os.O_APPEND | os.O_SYNC) as appender:
            os.write(appender, b" second")
        with pytest.raises(OSError) as failure:
            os.pwrite(descriptor, os.urandom(MiB * 3 // 4), 4096)
        assert failure.value.errno == errno.ENOSPC
    assert read_file(mounted.other / "file") == b"first second"
