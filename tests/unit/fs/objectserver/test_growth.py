"""Test when and how far the volume of an object store grows."""

import pytest

from curve_storage.fs.objectserver.growth import next_size, reachable_size, reported_limit
from curve_storage.objectstore.api import StoreSpace
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import GiB


@pytest.mark.parametrize(
    ("size", "limit", "free_percent", "expected"),
    [(10, 100, 31, 10), (10, 100, 29, 13), (1, 100, 0, 2), (10, 11, 0, 11), (10, 0, 0, 10)],
)
def test_volume_grows_early_and_within_its_limit(size: int, limit: int, free_percent: int, expected: int) -> None:
    assert next_size(size * GiB, limit * GiB, StoreSpace(100, free_percent, 100)) == expected * GiB


@pytest.mark.parametrize(
    ("max_size", "unprovisioned", "unused", "expected"),
    [(20, 50, 50, 20), (20, 2.5, 50, 12), (20, 50, 3, 13), (20, 0.9, 50, 10), (5, 50, 50, 10)],
)
def test_limit_is_bounded_by_setting_pool_and_disks(
    max_size: int, unprovisioned: float, unused: int, expected: int
) -> None:
    pools = pb.ListPoolsReply(
        pools=[
            pb.Pool(name="ssd", capacity=100 * GiB, used=(100 - unused) * GiB, left=int(unprovisioned * GiB)),
            pb.Pool(name="fs_meta", capacity=100 * GiB, kind=pb.POOL_KIND_META),
            pb.Pool(name="hdd", capacity=100 * GiB, left=100 * GiB),
        ],
    )
    assert reachable_size(10 * GiB, max_size * GiB, "ssd", pools) == expected * GiB


@pytest.mark.parametrize(("free_percent", "expected"), [(20, 30), (5, 30), (4, 10)])
def test_outage_lowers_the_reported_limit_only_if_the_store_is_about_to_refuse_objects(
    free_percent: int, expected: int
) -> None:
    pools = pb.ListPoolsReply(
        pools=[pb.Pool(name="ssd", capacity=75 * GiB, used=80 * GiB, offline=25 * GiB, left_with_offline=22 * GiB)],
    )
    assert reachable_size(10 * GiB, 50 * GiB, "ssd", pools) == 10 * GiB
    assert reported_limit(10 * GiB, 50 * GiB, "ssd", pools, StoreSpace(100, free_percent, 100)) == expected * GiB
