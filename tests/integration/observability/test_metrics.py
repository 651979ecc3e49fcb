"""Follow the metrics of PVCs from the CSI controller to the /metrics pages of real daemons."""

import os
import re
import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from curve_csi.block import controller as block
from curve_csi.block.backend import BlockBackend
from curve_csi.fs import controller as fs
from curve_csi.fs.backend import FilesystemBackend
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_csi.recovery.claim_labels import ClaimLabeler
from curve_kube.objects.storage import PersistentVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.routing import DISTANCES
from curve_storage.units import GiB, MiB
from testkit.docs.documents import ROOT
from testkit.playground.fs_cluster import read_metric, read_samples
from tests.integration.fs.cluster import until
from tests.integration.observability import faults
from tests.integration.observability.site import Site, block_load
from tests.unit.csi.test_claim_labels import DRIVERS, persistent_volume

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.timeout(400),
]
REFERENCE = ROOT / "docs/reference/metrics.md"
SERIES_BUDGET = 92


def claim(name: str) -> dict[str, str]:
    return {"namespace": "shop", "persistentvolumeclaim": name, "persistentvolume": f"pv-{name}"}


def provision(site: Site, name: str, **parameters: str) -> str:
    """Create the volume of a PVC as csi-provisioner does, and return its handle."""
    metadata = {"pvc/namespace": "shop", "pvc/name": name, "pv/name": f"pv-{name}"}
    request = csi.CreateVolumeRequest(
        name=f"pv-{name}",
        capacity_range={"required_bytes": GiB},
        volume_capabilities=[{"mount": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}],
        parameters=parameters | {f"csi.storage.k8s.io/{key}": value for key, value in metadata.items()},
    )

    def controller(cluster: Cluster) -> Any:
        if "filesystem" in parameters:
            return fs.ControllerService(FilesystemBackend(cluster), DRIVERS["fs"])
        return block.ControllerService(BlockBackend(cluster.mds, DRIVERS["block"]), FixedNodes({}))

    return site.on_cluster(lambda cluster: controller(cluster).CreateVolume(request, None)).volume.volume_id


def relabel(site: Site, *rounds: list[PersistentVolume]) -> None:
    """Show successive lists of PersistentVolumes to the controller."""

    async def run(cluster: Cluster) -> None:
        labeler = ClaimLabeler(cluster, DRIVERS)
        for volumes in rounds:
            await labeler.reconcile(volumes)

    site.on_cluster(run)


def documented_labels() -> dict[str, set[str]]:
    """Return the label names of each metric in the reference."""
    rows = re.findall(r"(?m)^\| `(\w+)` \| \w+ \|(.*?)\|", REFERENCE.read_text())
    return {name: set(re.findall(r"\w+", labels)) for name, labels in rows}


def metric_of(series_name: str) -> str:
    return re.sub(r"_(bucket|count|sum)$", "", series_name)


def check_pages(site: Site) -> None:
    """Check that no daemon exports a series twice, or with a name or labels that differ from the reference."""
    documented = documented_labels()
    for daemon in site.metrics_addresses():
        samples = [each for each in read_samples(site.playground.layout(), daemon) if each.name.startswith("curve_")]
        assert len({(each.name, *each.labels.values()) for each in samples}) == len(samples), daemon
        assert "curve_build_info" in {each.name for each in samples}
        for each in samples:
            assert documented[metric_of(each.name)] == each.labels.keys() - {"le"}, each


def test_volume_series_follow_the_claim_and_stay_within_budget(site: Site) -> None:
    layout = site.playground.layout()
    path = "/csi/pv-first"
    read = partial(read_metric, layout)
    daemons = [name for name in site.metrics_addresses() if name.startswith(("mds", "volumehost"))]

    def series() -> list[Any]:
        return [each for daemon in daemons for each in read_samples(layout, daemon) if each.labels.get("path") == path]

    def claim_names() -> set[str]:
        return {each.labels["persistentvolumeclaim"] for each in series()}

    handle = provision(site, "first")
    try:
        site.curve("volume", "throttle", path, "--iops", "5", "--bandwidth", "100Mi")
        with block_load(Path(site.curve("volume", "attach", path).stdout.strip()), pause=0):
            until(lambda: read("volumehost", "curve_volume_throttled_seconds_total", **claim("first")))
            until(lambda: read("volumehost", "curve_volume_bytes_total", operation="write", **claim("first")))
            by_distance = "curve_volume_replica_read_bytes_total"
            until(lambda: {each.labels["distance"] for each in series() if each.name == by_distance} == set(DISTANCES))
        assert claim_names() == {"first"}
        # Each metric that this volume lacks adds one series to a volume that is, for example, mounted or encrypted.
        exported = series()
        volume_metrics = {name for name in documented_labels() if name.startswith("curve_volume_")}
        absent = volume_metrics - {metric_of(each.name) for each in exported}
        assert len(exported) + len(absent) == SERIES_BUDGET, absent
        assert f"at most {SERIES_BUDGET} series" in REFERENCE.read_text()

        rebound = persistent_volume("block", handle, "second")
        relabel(site, [rebound])
        started = time.time()
        site.curve("backup", "create", path, "--name", "nightly")
        until(lambda: claim_names() == {"second"})
        last_backup = partial(read, "snapshotclone", "curve_backup_last_success_timestamp_seconds", **claim("second"))
        assert started <= until(last_backup) <= time.time()
        check_pages(site)

        relabel(site, [rebound], [])
        site.curve("backup", "delete", f"{path}@nightly")
        until(lambda: claim_names() == {""} and not last_backup())
    finally:
        site.curve("volume", "detach", path)
        site.delete_volume(path)
    until(lambda: not series())


def test_claims_that_share_a_mount_have_their_own_series(site: Site) -> None:
    read = partial(read_metric, site.playground.layout(), filesystem="metered")
    host = partial(read, "volumehost")
    worker = partial(read, "fs-worker")
    sizes = {"small": MiB, "large": 2 * MiB}

    def by_claim(source: Any, metric: str, **labels: str) -> dict[str, float]:
        return {name: source(metric, **claim(name), **labels) for name in sizes}

    with site.made_on_s3("metered") as mounted:
        handles = {name: provision(site, name, filesystem="metered") for name in sizes}
        for name, size in sizes.items():
            (mounted.one / f"pv-{name}/file").write_bytes(os.urandom(size))
            (mounted.other / f"pv-{name}/file").read_bytes()
        until(lambda: by_claim(host, "curve_fs_claim_bytes_total", operation="write") == sizes)
        until(lambda: all(by_claim(host, "curve_fs_claim_bytes_total", operation="read").values()))
        until(lambda: by_claim(worker, "curve_fs_claim_used_bytes") == sizes)
        until(lambda: host("curve_fs_store_bytes_total", operation="write") == 3 * MiB)
        assert host("curve_fs_claim_request_seconds_count", operation="other", **claim("small"))
        assert host("curve_fs_operations_total", operation="create") == 2
        assert host("curve_fs_cache_misses_total")
        assert worker("curve_fs_claim_quota_bytes", **claim("small")) == GiB
        assert worker("curve_fs_claim_used_inodes", **claim("small")) == 2
        check_pages(site)

        relabel(site, [persistent_volume("fs", handles["small"], "rebound")])
        with faults.unreachable_object_store(site):
            # If this process had the file open, the next S3 server would inherit it and block in closing it.
            target = f"of={mounted.one}/pv-large/file"
            writer = subprocess.Popen(["dd", "if=/dev/zero", target, "bs=1M", "count=1", "conv=notrunc"])
            until(lambda: host("curve_fs_unsent_bytes") == MiB and host("curve_fs_unsent_age_seconds") > 1)
            until(lambda: host("curve_fs_store_errors_total"))
        assert writer.wait(120) == 0
        until(lambda: not host("curve_fs_unsent_bytes"))
        until(lambda: worker("curve_fs_claim_used_bytes", **claim("rebound")) == MiB)
        assert not worker("curve_fs_claim_used_bytes", **claim("small"))
