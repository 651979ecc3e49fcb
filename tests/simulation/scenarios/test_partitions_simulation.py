"""Run the scenario of `tests.simulation.fs.partitions`."""

import pytest

from tests.simulation.fs import partitions


@pytest.mark.timeout(900)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 3], ids=["root-partition-fails", "other-partition-fails"])
def test_partitions_use_new_metaservers_and_fail_independently(seed: int) -> None:
    counts = partitions.run(seed).world.counts
    assert counts["directories provisioned"] and counts["provisioners started"] > 2, counts
