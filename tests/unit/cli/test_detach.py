"""Tests for resolving the path in `curve volume detach`. The volume host knows only the path at attach time."""

from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.cli.commands.attach import _detach
from curve_storage.errors import InUse, NotFound, Unavailable
from curve_storage.proto import mds_pb2, volumehost_pb2
from curve_storage.rpc import holder_messages


class Node:
    """A fake volume host and MDS. `devices` maps volume IDs to host paths, and `paths` maps MDS paths to IDs."""

    def __init__(self, devices: dict[int, str], paths: dict[str, int]) -> None:
        self.devices = devices
        self.paths = paths
        self.mounted: set[int] = set()
        self.released: list[int] = []
        # This many upcoming MDS requests fail.
        self.silent = 0

    async def Info(self, request: Any) -> volumehost_pb2.InfoReply:
        return volumehost_pb2.InfoReply(node="n1")

    async def List(self, request: Any) -> volumehost_pb2.ListReply:
        found = [volumehost_pb2.Attachment(volume_id=number, path=path) for number, path in self.devices.items()]
        return volumehost_pb2.ListReply(attachments=found)

    async def Detach(self, request: Any, timeout: float = 0) -> Any:
        if request.volume_id in self.mounted:
            raise InUse("the device is mounted")
        return self.devices.pop(request.volume_id, None)

    async def GetVolume(self, request: Any, timeout: float = 0) -> mds_pb2.VolumeReply:
        if self.silent:
            self.silent -= 1
            raise Unavailable("no MDS answered")
        if request.volume.path not in self.paths:
            raise NotFound("no such volume")
        return mds_pb2.VolumeReply(
            volume=mds_pb2.Volume(id=self.paths[request.volume.path], holder=holder_messages.for_node("n1"))
        )

    async def ReleaseVolume(self, request: Any) -> None:
        self.released.append(request.volume.id)

    async def detach(self, volume: str) -> None:
        mds: Any = SimpleNamespace(namespace=self)
        await _detach(mds, self, volume, force=False)


@pytest.mark.parametrize("silent", [0, 1])
async def test_renamed_volume_is_not_released_while_its_device_exists(silent: int) -> None:
    node = Node({1: "/db"}, {"/old": 1})
    node.mounted.add(1)
    node.silent = silent
    with pytest.raises(InUse):
        await node.detach("/old")
    assert not node.released
    node.mounted.clear()
    await node.detach("/old")
    assert (node.devices, node.released) == ({}, [1])


async def test_detach_resolves_path_to_its_current_volume() -> None:
    node = Node({1: "/db", 2: "/db"}, {"/old": 1, "/db": 2})
    await node.detach("/db")
    assert (list(node.devices), node.released) == ([1], [2])


@pytest.mark.parametrize("silent", [0, 9])
async def test_detach_falls_back_to_host_path_when_mds_lookup_fails(silent: int) -> None:
    node = Node({1: "/db"}, {})
    node.silent = silent
    await node.detach("/db")
    assert not node.devices
