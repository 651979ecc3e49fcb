"""Tests for the errors with which each driver answers the IDs of the other."""

from unittest.mock import Mock

import pytest

from curve_csi.block import volume_id as block_id
from curve_csi.block.snapshots.groups import GroupControllerService
from curve_csi.block.snapshots.sources import VolumeSources
from curve_csi.fs import volume_id as fs_id
from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots.catalog import SnapshotCalls
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.proto import mds_pb2 as mds

BLOCK = str(block_id.create("c", "default", 24))
SHARED = str(fs_id.create("c", "shared", "pvc-1"))


@pytest.mark.parametrize(
    ("source", "kind", "advice"),
    [
        (SHARED, "backup", "a shared PVC.* curve-fs-backup"),
        ("/shared", "local", "a shared PVC.* curve-fs-snapshot"),
        (BLOCK, "backup", "a block PVC.* curve-backup"),
        (BLOCK, "local", "a block PVC.* curve-snapshot"),
    ],
)
async def test_wrong_snapshot_class_names_the_right_one(source: str, kind: str, advice: str) -> None:
    request = csi.CreateSnapshotRequest(name="s", source_volume_id=source, parameters={"type": kind})
    with pytest.raises(InvalidArgument, match=advice):
        await SnapshotCalls(Mock(), Mock(shared=source == BLOCK)).CreateSnapshot(request, None)


async def test_block_driver_refuses_shared_pvc_in_a_group_and_as_a_source() -> None:
    group = csi.CreateVolumeGroupSnapshotRequest(name="g", source_volume_ids=[BLOCK, SHARED])
    with pytest.raises(InvalidArgument, match="a shared PVC"):
        await GroupControllerService(Mock()).CreateVolumeGroupSnapshot(group, None)
    source = csi.VolumeContentSource(snapshot={"snapshot_id": "1.c/shared@s"})
    with pytest.raises(InvalidArgument, match=r"wrong StorageClass.* curve-fs"):
        await VolumeSources(Mock()).create(source, mds.CreateVolumeRequest(), csi.CapacityRange())


def test_volume_id_of_other_driver_is_not_reported_as_missing() -> None:
    with pytest.raises(NotFound, match=r"a shared PVC.* fs\.csi"):
        block_id.parse(SHARED)
    with pytest.raises(NotFound, match=r"a block PVC.* block\.csi"):
        fs_id.parse(BLOCK)
