"""Follow the guide for PVCs that restore themselves, with the real sidecars, drivers and daemons."""

import pytest

from curve_storage.proto import mds_pb2
from testkit.docs.documents import ROOT, blocks
from testkit.installation.install import FILES_CLASS, NAMESPACE
from testkit.installation.workload import claim, volume_snapshot
from tests.integration.csi.installation import LocalInstallation, installed
from tests.support.chart_objects import CHART

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]
UPLOADS = claim("uploads", "100Mi", mode="ReadWriteMany", storage_class=FILES_CLASS)


def await_event(site: LocalInstallation, name: str, text: str) -> None:
    query = ("get", "events", f"--field-selector=involvedObject.uid={site.get('pvc', name)['metadata']['uid']}")
    site.until(f"{name} has the event {text!r}", lambda: text in site.kubectl(*query))


def name_former_cluster(site: LocalInstallation, cluster_id: str) -> None:
    """Upgrade the release with the values of the guide."""
    (values,) = [each.text for each in blocks(ROOT / "docs/how-to/restore-backups.md") if "restoreFrom:" in each.text]
    (path := site.directory / "values.yaml").write_text(values.replace("FORMER_CLUSTER_ID", cluster_id))
    # No node could run the Job of the chart's hook.
    assert site.helm("upgrade", "curve", CHART, "--no-hooks", "--reuse-values", f"--values={path}") == ""


def test_unchanged_manifests_get_their_data_in_a_new_cluster(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("curve_storage.playground.layout.MDS_COUNT", 1)
    bucket = tmp_path_factory.mktemp("bucket")
    text = "shared " * 100_000
    with installed(tmp_path_factory.mktemp("lost"), bucket, shared=True, disks=1) as lost:
        # The PVC `data` is larger than in the manifest below, as after an expansion.
        lost.plane.apply(claim("data", "2Gi"), claim("raw", block=True), UPLOADS)
        lost.write("data", "block")
        lost.volume_of("raw")
        lost.file_in("uploads").write_text(text)
        classes = {"data": "curve-backup", "raw": "curve-backup", "uploads": "curve-fs-backup"}
        lost.plane.apply(*(volume_snapshot(name, name, volumeSnapshotClassName=each) for name, each in classes.items()))
        for name in classes:
            lost.content_of(name)
        cluster_id = lost.with_cluster(lambda cluster: cluster.mds.admin.GetStatus(mds_pb2.Empty())).cluster_id

    with installed(tmp_path_factory.mktemp("new"), bucket, shared=True, disks=1) as new:
        name_former_cluster(new, cluster_id)
        unreachable = (bucket / "volume-backups").rename(bucket / "away")
        new.plane.apply(claim("data"), claim("raw"), claim("cache"), UPLOADS)
        for name in ("data", "raw", "cache", "uploads"):
            await_event(new, name, "cannot restore the PVC: the backups cannot be listed")
        assert not new.get("pv")["items"]

        unreachable.rename(bucket / "volume-backups")
        assert (new.read("data"), new.file_in("uploads").read_text()) == ("block", text)
        assert new.get("pvc", "data")["status"]["capacity"] == {"storage": "2Gi"}
        assert not new.read("cache").strip("\0")
        events = new.guides.follow("restore-backups", "Let PVCs restore themselves")
        assert (events.count("has the content of its backup"), events.count("has no backup of it")) == (2, 1)

        await_event(new, "raw", "its volumeMode is Filesystem")
        new.guides.follow("restore-backups", "When a PVC waits for its backup", {"-n shop": "", "NAME": "raw"})
        new.volume_of("raw")

        new.kubectl("delete", "pvc", "data")
        new.plane.apply(claim("data"))
        assert not new.read("data").strip("\0")
        await_event(new, "data", "an earlier PVC of this name has been restored")
        assert len(new.get("leases", "-n", NAMESPACE, "-l", "csi.curve.io/restore-record")["items"]) == 2
