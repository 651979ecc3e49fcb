"""Test the replication controller at one site, with a real API server, real sidecars and a playground."""

from collections.abc import Iterator
from typing import Any

import pytest

from curve_csi.replication.drills import DIRECTORY
from curve_csi.replication.resources import INSTALLATION_LABEL
from curve_csi.spec.labels import CREATOR_LABEL
from curve_storage.client.backups import BackupClient
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import replications_pb2 as pb
from curve_storage.units import GiB
from testkit.installation.install import NAMESPACE, STORAGE_CLASS
from testkit.installation.workload import claim
from tests.integration.csi.installation import LocalInstallation, installed
from tests.integration.csi.test_standby_site import add, confirm_deletion, status
from tests.support.chart_objects import CHART

pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalInstallation]:
    with installed(tmp_path_factory.mktemp("site"), tmp_path_factory.mktemp("bucket"), disks=1) as site:
        yield site


@pytest.fixture
def site(installation: LocalInstallation) -> Iterator[LocalInstallation]:
    yield installation
    installation.kubectl("delete", "curvereplications", "--all", "-n", NAMESPACE)
    installation.kubectl("delete", "pvc", "--all", "-n", "shop")


def replicate(site: LocalInstallation, name: str = "shop", **spec: Any) -> None:
    spec = {"initialRole": "Primary", "claims": {"namespace": "shop"}, **spec}
    metadata = {"name": name, "namespace": NAMESPACE}
    site.plane.apply(
        {"apiVersion": "operator.curve.io/v1", "kind": "CurveReplication", "metadata": metadata, "spec": spec}
    )


def call_service(site: LocalInstallation, method: str, request: Any) -> Any:
    return site.with_cluster(lambda c: getattr(BackupClient(c.mds, c.config.tls).replications, method)(request))


def list_replications(site: LocalInstallation) -> dict[str, pb.Replication]:
    return {each.name: each for each in call_service(site, "List", mds.Empty()).replications}


def list_states(site: LocalInstallation) -> dict[str, str]:
    return {each["name"]: each["state"] for each in status(site).get("claims", ())}


def test_missing_class_for_the_standby_does_not_keep_new_claims_out_of_a_primary(site: LocalInstallation) -> None:
    replicate(site)
    site.until("the site is the primary", lambda: status(site).get("role") == "Primary")
    replicate(site, storageClassName="gone")
    site.until("the class is reported", lambda: "no StorageClass 'gone'" in status(site)["message"])
    add(site, claim("new"))
    site.until("it is replicated", lambda: [each.key for each in list_replications(site)["shop"].volumes] == ["new"])


def test_retained_volume_of_a_deleted_claim_does_not_go_to_its_successor(site: LocalInstallation) -> None:
    model = site.get("storageclass", STORAGE_CLASS)
    site.plane.apply({**model, "metadata": {"name": "retained"}, "reclaimPolicy": "Retain", "parameters": {}})
    add(site, claim("data", storage_class="retained"))
    site.write("shop/data", "old")
    replicate(site)
    site.until("it is replicated", lambda: list_states(site) == {"data": "Bound"})
    volume = site.volume_of("shop/data")
    confirm_deletion(site, "data")
    site.kubectl("delete", "pv", volume)
    site.until("it has left", lambda: not list_states(site))
    add(site, claim("data", storage_class="retained"))
    assert not site.read("shop/data").strip("\0")


def test_objects_of_another_kubernetes_cluster_are_changed_only_after_a_takeover(site: LocalInstallation) -> None:
    ours = site.get("namespace", NAMESPACE)["metadata"]["uid"]
    theirs = "other-cluster"
    driver = site.get("storageclass", STORAGE_CLASS)["provisioner"]
    standby = pb.StandbySpec(labels={INSTALLATION_LABEL: theirs})
    call_service(site, "Apply", pb.ApplyRequest(name="theirs", role=pb.ROLE_PRIMARY, standby=standby))

    async def create_clones(cluster: Any) -> None:
        await cluster.mds.namespace.CreateDirectory(mds.CreateDirectoryRequest(path=DIRECTORY))
        for owner in (ours, theirs):
            labels = {INSTALLATION_LABEL: owner, CREATOR_LABEL: driver}
            clone = mds.CreateVolumeRequest(path=f"{DIRECTORY}/{owner}", size=GiB, labels=labels)
            await cluster.mds.namespace.CreateVolume(clone)

    site.with_cluster(create_clones)
    replicate(site, "ours")
    site.until("the replication exists", lambda: "ours" in list_replications(site))
    site.kubectl("delete", "curvereplication/ours", "-n", NAMESPACE)
    site.until("the sweep has run", lambda: "ours" not in list_replications(site))
    assert list_replications(site)["theirs"].phase != pb.PHASE_DELETING
    clones = site.with_cluster(lambda c: c.mds.namespace.ListDirectory(mds.ListDirectoryRequest(path=DIRECTORY)))
    assert [each.path for each in clones.entries] == [f"{DIRECTORY}/{theirs}"]

    replicate(site, "theirs")
    resource = ("curvereplication/theirs", "-n", NAMESPACE)
    annotation = f"csi.curve.io/take-over={theirs}"
    site.until("it is refused", lambda: annotation in site.get(*resource)["status"].get("message", ""))
    assert list_replications(site)["theirs"].standby == standby
    site.kubectl("annotate", *resource, annotation)
    site.until("it is ours", lambda: list_replications(site)["theirs"].standby.labels[INSTALLATION_LABEL] == ours)


def test_claims_are_bound_and_deleted_without_the_crd(site: LocalInstallation) -> None:
    crd = str(CHART / "crds" / "operator.curve.io_curvereplications.yaml")
    site.kubectl("delete", "-f", crd)
    try:
        add(site, claim("plain"))
        site.volume_of("shop/plain")
        site.kubectl("delete", "pvc/plain", "-n", "shop")
    finally:
        site.kubectl("create", "-f", crd)
        site.kubectl("wait", "-f", crd, "--for=condition=Established")
