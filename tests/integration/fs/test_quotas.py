"""Test directory quotas, both through mounts and while the file system is not mounted."""

import errno
import os
from pathlib import Path

import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.errors import AlreadyExists, InvalidArgument, NotFound
from curve_storage.fs.admin import lifecycle, quotas
from curve_storage.fs.protocol.model import QuotaUsage
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.units import MiB
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400)]


def test_directory_quota_applies_to_all_mounts_and_is_reclaimed_while_unmounted(
    files: FsPlayground, mounted: MountedFilesystem
) -> None:
    name = mounted.name
    one = mounted.one
    other = mounted.other
    files.curve("fs", "quota", name, "--directory", "claim", "--size", "2Mi")
    (one / "claim" / "first").write_bytes(bytes(MiB + 1))
    (one / "outside").write_bytes(bytes(3 * MiB))
    for what, expected in (
        (lambda: (other / "claim" / "second").write_bytes(bytes(MiB)), errno.ENOSPC),
        (lambda: (other / "outside").rename(other / "claim" / "inside"), errno.EXDEV),
        (lambda: (other / "claim").rename(other / "mine"), errno.EBUSY),
    ):
        with pytest.raises(OSError) as raised:
            what()
        assert raised.value.errno == expected
    space = os.statvfs(other / "claim" / "first")
    assert (space.f_blocks, space.f_bavail) == (512, 255) and os.statvfs(other).f_blocks > 512
    assert "1 MiB of 2 MiB" in files.curve("fs", "usage", name).stdout.replace("1.0 ", "1 ").partition("claim")[2]
    for path in (one, other):
        files.host("UnmountFilesystem", pb.UnmountRequest(path=str(path)))

    async def without_a_mount(cluster: Cluster) -> None:
        assert await quotas.create(cluster, name, "claim", max_bytes=1) == QuotaUsage(MiB + 1, 3, 2 * MiB)
        assert (await quotas.set_quota(cluster, name, "claim", max_bytes=None, max_files=9)).max_bytes == 2 * MiB
        with pytest.raises(AlreadyExists):
            await quotas.create(cluster, name, "outside", max_bytes=1)
        with pytest.raises(InvalidArgument):
            await quotas.create(cluster, name, "a/b", max_bytes=1)
        assert list(await quotas.usages(cluster, name)) == ["claim"]
        away = mounted.objects.rename(mounted.objects.with_name("away"))
        for gone in ("claim", "claim", "outside"):
            await quotas.delete(cluster, name, gone, to_trash=False)
        with pytest.raises(NotFound):
            await quotas.usage(cluster, name, "claim")
        assert await lifecycle.usage(cluster, name) == QuotaUsage(3 * MiB, 2)
        Path(away).rename(mounted.objects)

    files.on_cluster(without_a_mount)
    until(lambda: len(list(mounted.objects.glob("*/*"))) == 1)
    assert [path.stat().st_size for path in mounted.objects.glob("*/*")] == [3 * MiB]
