"""Test `curve pool delete` against real daemons."""

from __future__ import annotations

import pytest

from tests.integration.fs.cluster import METASERVERS, FsPlayground, until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600), pytest.mark.slow]


def test_pool_deletion_removes_sole_replica_although_it_is_leader(files: FsPlayground) -> None:
    def removed() -> int:
        logs = files.playground.layout().logs
        return sum((logs / f"{name}.log").read_text().count("replica removed") for name in METASERVERS)

    before, pools = removed(), files.data("pool", "list")
    physical = next(pool["physical_pool"] for pool in pools if "meta" in pool["kind"].lower())
    options = ("--kind", "meta", "--physical-pool", physical, "--replicas", "1", "--copysets", "1")
    files.curve("pool", "create", "extra", *options)
    files.curve("pool", "delete", "extra")
    until(lambda: removed() > before)
    assert [pool["name"] for pool in files.data("pool", "list")] == [pool["name"] for pool in pools]
