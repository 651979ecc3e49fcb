"""Tests for which volumes a problem of the cluster concerns."""

import pytest

from curve_csi.spec.health import ClusterHealth
from curve_storage.proto import mds_pb2 as mds

POOLS = [mds.Pool(id=number, name=name) for number, name in enumerate(("default", "local@a", "local@b"), 1)]


@pytest.mark.parametrize(
    ("reason", "affected"),
    [
        (mds.Reason(code="copyset_unavailable", critical=True), {"default", "files", "other"}),
        (mds.Reason(code="chunkserver_offline", pool_id=2), {"local@a"}),
        (mds.Reason(code="local_volumes_unavailable", pool_id=3, volume_ids=[3]), {"local@b"}),
        (mds.Reason(code="data_lost", pool_id=1, volume_ids=[1]), {"default"}),
        (mds.Reason(code="files_lost", filesystems=["files"]), {"files"}),
        (mds.Reason(code="files_lost", volume_ids=[9], filesystems=["other"]), {"other"}),
        (mds.Reason(code="data_rescued", filesystems=["files"]), {"files"}),
        (mds.Reason(code="data_rescued", volume_ids=[1]), {"default"}),
        (mds.Reason(code="collecting_reports"), {"default", "files", "other", "local@a", "local@b"}),
    ],
)
def test_local_and_replicated_volumes_do_not_share_their_problems(reason: mds.Reason, affected: set[str]) -> None:
    health = ClusterHealth(mds.StatusReply(pools=POOLS, reasons=[reason]))
    found = {each.name: health.condition_of(mds.Volume(id=each.id, pool=each.name)) for each in POOLS}
    found |= {name: health.condition_of_filesystem(name) for name in ("files", "other")}
    assert {name for name, condition in found.items() if condition.abnormal} == affected
