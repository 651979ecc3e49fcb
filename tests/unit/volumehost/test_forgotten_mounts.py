"""Test that a node which was erased releases its earlier mounts, and no others."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from curve_storage.errors import Unavailable
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs import mount_state
from curve_storage.volumehost.fs.forgotten_mounts import release_forgotten_mounts
from curve_storage.volumehost.fs.mount_state import MountState

pytestmark = pytest.mark.virtual_time


class FakeMds:
    """Lists the mounts in `silence`, which has the seconds for which each has been silent. The first call fails."""

    def __init__(self, silence: dict[int, int]) -> None:
        self.filesystems = self
        self.silence = silence
        self.calls = 0

    async def ListNodeMounts(self, request: pb.NodeRequest) -> pb.MountList:
        assert request.node == "node"
        self.calls += 1
        if self.calls == 1:
            raise Unavailable("there is no leader")
        return pb.MountList(mounts=[pb.Mount(id=each, silent_ms=1000 * time) for each, time in self.silence.items()])

    async def ReleaseMount(self, request: pb.ReleaseRequest) -> None:
        del self.silence[request.mount_id]


async def test_only_silent_mounts_without_a_directory_are_released(tmp_path: Path) -> None:
    config = VolumeHostConfig(root=tmp_path, node="node")
    stalled = MountState(1, "shared", "/mnt", served=True)
    mount_state.save(config.mounts / stalled.name, stalled)
    mds: Any = FakeMds({stalled.id: 3600, 2: 3600, 3: 10})
    cleanup = asyncio.create_task(release_forgotten_mounts(config, lambda: mds))
    await asyncio.sleep(20)
    assert list(mds.silence) == [stalled.id, 3]
    mds.silence[3] = 30
    await asyncio.wait_for(cleanup, 10)
    assert list(mds.silence) == [stalled.id]


async def test_later_outage_of_another_machine_with_this_name_ends_none_of_its_mounts(tmp_path: Path) -> None:
    mds: Any = FakeMds({1: 5})
    cleanup = asyncio.create_task(release_forgotten_mounts(VolumeHostConfig(root=tmp_path, node="node"), lambda: mds))
    await asyncio.sleep(20)
    mds.silence[2] = 60
    await asyncio.sleep(600)
    mds.silence[1] = 60
    await asyncio.wait_for(cleanup, 10)
    assert list(mds.silence) == [1, 2]


async def test_nothing_is_released_while_the_directories_cannot_be_read(tmp_path: Path) -> None:
    config = VolumeHostConfig(root=tmp_path, node="node")
    config.mounts.symlink_to(config.mounts)
    mds: Any = FakeMds({1: 3600})
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(release_forgotten_mounts(config, lambda: mds), 20)
    assert mds.calls > 1 and mds.silence
