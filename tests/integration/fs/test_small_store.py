"""Test a claim that keeps rewriting a file in a small volume-backed store. See `testkit.workloads.neighbour`."""

import pytest

from curve_storage.fs.admin import lifecycle, space
from curve_storage.units import MiB
from testkit.playground.fs_cluster import cold_mount, volume_store
from testkit.workloads import neighbour
from tests.integration.fs.cluster import FsPlayground, until

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]

STORE_SIZE = 256 * MiB
MDS = {"over_provisioning": 4, "min_volume_size": STORE_SIZE, "volume_granularity": STORE_SIZE}


def test_neighbour_of_a_rewriting_claim_never_runs_out_of_space(own_files: FsPlayground) -> None:
    files = own_files
    layout = own_files.playground.layout()
    with volume_store(layout, "small", STORE_SIZE) as store:
        # With the default retention period, only early collection frees anything during the test.
        files.on_cluster(lambda cluster: lifecycle.create(cluster, "small", store=store, options={}))
        for name, limit in neighbour.quotas_for(STORE_SIZE).items():
            files.curve("fs", "quota", "small", "--directory", name, "--size", f"{limit // MiB}Mi")
        assert until(lambda: files.on_cluster(lambda cluster: space.report(cluster, "small")).limit) <= STORE_SIZE
        with (
            cold_mount(layout, "small", files.folder / "one") as one,
            cold_mount(layout, "small", files.folder / "other") as other,
        ):
            outcome = neighbour.run(one, other, STORE_SIZE, 20, print)
        assert (outcome.neighbour.no_space, outcome.wrong_files) == (0, 0)
        assert sum(each.written for each in outcome.rewriter.values()) >= STORE_SIZE
        files.curve("fs", "fsck", "small", "--data")
