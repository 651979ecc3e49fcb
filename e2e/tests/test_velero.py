"""Velero backs up and restores a block and a shared PVC through CSI snapshots, by the commands of its guide."""

import json
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from curve_storage.telemetry.claims import NAMESPACE_LABEL
from e2e.tests.namespaces import Namespace
from e2e.tests.test_snapshots import await_backup_service, configure_backups
from testkit.docs.guides import Guides
from testkit.installation.install import FILES_CLASS, NAMESPACE, Installation
from testkit.installation.workload import claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import run
from testkit.testcluster.images import catalog, gobuild
from testkit.testcluster.progress import Progress
from testkit.testcluster.s3_server import S3_ENDPOINT, S3_KEYS, ensure_bucket

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(5000)]

SERVER, PLUGIN, COPY = gobuild.VELERO
SERVER_IMAGE = catalog.GoImage(
    SERVER.name, (("velero", SERVER.name), ("tmp/", "")), reference=f"localhost/velero:{gobuild.version_of(SERVER)}"
)
PLUGIN_IMAGE = catalog.GoImage(
    PLUGIN.name,
    ((PLUGIN.name, PLUGIN.name), (COPY.name, COPY.name)),
    (f"/{COPY.name}", f"/{PLUGIN.name}", f"/target/{PLUGIN.name}"),
    reference=f"localhost/{PLUGIN.name}:{gobuild.version_of(PLUGIN)}",
)


@pytest.fixture
def guides(box: KubeCluster, installation: Installation, tmp_path: Path) -> Iterator[Guides]:
    """Build Velero and its plugin for S3 from their sources, and install them."""
    gobuild.GoBuilder(box.paths, Progress()).ensure(gobuild.VELERO)
    for archive in catalog.go_archives(box.paths, Progress(), [SERVER_IMAGE, PLUGIN_IMAGE]):
        box.load_image(archive.path)
    configure_backups(box, installation)
    await_backup_service(box)
    ensure_bucket(box, Progress(), "velero")
    keys = "".join(f"{name.lower()}={value}\n" for name, value in S3_KEYS.items())
    (tmp_path / "velero-keys").write_text(f"[default]\n{keys}")
    # The prefix hides the backups of earlier runs.
    options = f"--image {SERVER_IMAGE.reference} --velero-pod-cpu-request 10m --prefix {uuid.uuid4().hex}"
    adapted = {
        "velero install": f"velero install {options}",
        "velero/velero-plugin-for-aws": "localhost/velero-plugin-for-aws",
        "https://s3.example.com": S3_ENDPOINT,
    }
    made = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    try:
        made.follow("backup-tools", "Install Velero", adapted)
        yield made
    finally:
        Namespace("shop").delete_with_backups()
        box.kubectl("label", "volumesnapshotclasses", "--all", "velero.io/csi-volumesnapshot-class-")
        run(box.command("velero", "uninstall", "--force"), timeout=600, env=box.environment())


def test_block_and_shared_claims_return_after_their_namespace_was_deleted(box: KubeCluster, guides: Guides) -> None:
    def backed_up() -> list[str]:
        """Return the states of the namespace's backups in Curve's bucket."""
        command = ("curve", "backup", "list", f"--label={NAMESPACE_LABEL}=shop", "--output=json")
        listed = box.kubectl("exec", "-n", NAMESPACE, "deploy/curve-csi-controller", "-c", "driver", "--", *command)
        return [each["state"] for each in json.loads(listed) if each["state"] != "deleting"]

    shop = Namespace("shop")
    names = ("data", "uploads")
    shop.create()
    shop.add(claim("data"), claim("uploads", mode="ReadWriteMany", storage_class=FILES_CLASS))
    shop.add(*(pod(name, name, "sleep infinity") for name in names))
    write = "head -c 20M /dev/urandom > /data/file; sync /data/file; sha256sum /data/file"
    written = [shop.run(name, write) for name in names]

    guides.follow("backup-tools", "Back up")
    assert backed_up() == ["done", "done"]
    assert [shop.run(name, write) for name in names] != written
    shop.delete()

    guides.follow("backup-tools", "Restore")
    assert [shop.run(name, "sha256sum /data/file") for name in names] == written
    guides.follow("backup-tools", "Delete a backup")
    box.wait("backups deleted", lambda: not backed_up(), 300, every=3)
