"""Follow the guide for a standby site on two control planes, with real sidecars and daemons but without nodes."""

import json
import time
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_kube.replication import AWAITS_DATA
from curve_storage.client.backups import BackupClient
from curve_storage.proto import backups_pb2
from curve_storage.proto import mds_pb2 as mds
from curve_storage.units import GiB
from testkit.docs.documents import ROOT
from testkit.installation.install import FILES_CLASS, NAMESPACE, STORAGE_CLASS
from testkit.installation.kubectl_plugin import Plugin
from testkit.installation.workload import claim, stateful_set, volume_snapshot
from tests.integration.csi.installation import NODE, LocalInstallation, installed
from tests.support.control_plane import program

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(1800)]

DATA = "shop/data-db-0"
LOG = "shop/log-db-0"
UPLOADS = "shop/uploads"
SHARED = claim("uploads", "100Mi", mode="ReadWriteMany", storage_class=FILES_CLASS)
Site = LocalInstallation


@pytest.fixture
def sites(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Site, Site]]:
    monkeypatch.setattr("curve_storage.playground.layout.MDS_COUNT", 1)
    make = tmp_path_factory.mktemp
    bucket = tmp_path_factory.mktemp("bucket")
    with (
        installed(make("a"), bucket, shared=True, disks=1) as a,
        installed(make("b"), bucket, shared=True, disks=1) as b,
    ):
        for site in (a, b):
            model = site.get("storageclass", STORAGE_CLASS)
            site.plane.apply({**model, "metadata": {"name": "retained"}, "reclaimPolicy": "Retain", "parameters": {}})
            for name in ("primary.yaml", "standby.yaml"):
                text = (ROOT / "examples" / "standby-site" / name).read_text()
                (site.directory / name).write_text(text.replace("intervalSeconds: 60", "intervalSeconds: 5"))
        yield a, b


def follow(section: str, a: Site, b: Site) -> str:
    contexts = {f"--context={name}": f"--kubeconfig={site.plane.kubeconfig}" for name, site in (("a", a), ("b", b))}
    output = a.guides.follow("standby-site", section, {**contexts, "examples/standby-site/": "", "24h": "2m"})
    print(f"{time.strftime('%X')} {section}\n{output}")
    return output


def add(site: Site, *objects: dict[str, Any]) -> None:
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}
    site.plane.apply(namespace, *({**each, "metadata": each["metadata"] | {"namespace": "shop"}} for each in objects))


def replace_from_file(site: Site, name: str) -> None:
    """Replace a resource with its original manifest, as a GitOps tool does, and try again after a conflict."""

    def is_replaced() -> bool:
        done = site.plane.kubectl("replace", "-f", str(site.directory / name))
        # kubectl reads the resource's version first, and the operator may update the status before kubectl writes.
        assert done.returncode == 0 or "(Conflict)" in done.stderr, done.stderr
        return done.returncode == 0

    site.until(f"{name} has replaced the resource", is_replaced)


def deploy(site: Site) -> None:
    add(site, stateful_set("db", claim("data"), claim("log", storage_class="retained")), SHARED)
    site.until("the PVCs exist", lambda: {"data-db-0", "log-db-0"} <= phases(site).keys())


def phases(site: Site) -> dict[str, str]:
    return {each["metadata"]["name"]: each["status"]["phase"] for each in site.get("pvc", "-n", "shop")["items"]}


def status(site: Site) -> dict[str, Any]:
    return site.get("curvereplication/shop", "-n", NAMESPACE)["status"]


def await_refusal(site: Site, name: str, text: str) -> None:
    uid = site.get("pvc", name, "-n", "shop")["metadata"]["uid"]
    query = ("get", "events", "-n", "shop", f"--field-selector=involvedObject.uid={uid}")
    site.until(f"{name} is refused", lambda: text in site.kubectl(*query))


def await_point(standby: Site) -> None:
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    standby.until("a new point arrives", lambda: status(standby).get("lastSyncTime", "") > now)


def write(site: Site, text: str, namespace: str = "shop") -> None:
    for name in ("data", "log"):
        site.write(f"{namespace}/{name}-db-0", f"{name} {text}")
    site.file_in(f"{namespace}/uploads").write_text(text)


def read(site: Site, namespace: str = "shop") -> list[str]:
    blocks = [site.read(f"{namespace}/{name}-db-0").removeprefix(f"{name} ") for name in ("data", "log")]
    return [*blocks, site.file_in(f"{namespace}/uploads").read_text()]


def list_volumes(site: Site) -> set[int]:
    """Return the IDs of all volumes, including those in the trash."""
    request = mds.ListDirectoryRequest(path="/", recursive=True)
    live = site.with_cluster(lambda cluster: cluster.mds.namespace.ListDirectory(request))
    trash = site.with_cluster(lambda cluster: cluster.mds.namespace.ListTrash(mds.ListTrashRequest()))
    return {each.id for each in (*live.entries, *trash.entries) if not each.directory}


def call_driver(site: Site, method: str, **fields: Any) -> None:
    """Make a call about the PVC `DATA` as the attacher or the resizer would."""
    handle = site.get("pv", site.volume_of(DATA))["spec"]["csi"]["volumeHandle"]
    with grpc.insecure_channel(f"unix:{site.socket}") as channel:
        request = getattr(csi, f"{method}Request")(volume_id=handle, **fields)
        getattr(csi_pb2_grpc.ControllerStub(channel), method)(request, timeout=60)


def attach_and_detach(site: Site) -> None:
    capability = {"mount": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
    call_driver(site, "ControllerPublishVolume", node_id=NODE, volume_capability=capability)
    call_driver(site, "ControllerUnpublishVolume", node_id=NODE)


def start_primary(a: Site) -> None:
    deploy(a)
    write(a, "first")
    add(a, volume_snapshot("nightly", "uploads", volumeSnapshotClassName="curve-fs-backup"))
    a.kubectl("wait", "-n", "shop", "vs/nightly", "--for=jsonpath={.status.readyToUse}=true", "--timeout=80s")


def spare(name: str, *, mode: str = "ReadWriteOnce", storage_class: str = STORAGE_CLASS, **spec: Any) -> dict[str, Any]:
    """Return a PersistentVolume of another driver, which Kubernetes would bind to any PVC of its class."""
    source = {"csi": {"driver": "other.example.com", "volumeHandle": name}, "storageClassName": storage_class}
    spec = {"accessModes": [mode], "capacity": {"storage": "1Gi"}, **source, **spec}
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}


def await_deletion_refusal(site: Site, name: str) -> None:
    probe = ("delete", "pvc", name, "-n", "shop", "--dry-run=server")
    site.until(f"{name} is protected", lambda: "would lose it too" in site.plane.kubectl(*probe).stderr)


def confirm_deletion(site: Site, name: str) -> None:
    site.kubectl("annotate", "-n", "shop", "pvc", name, f"operator.curve.io/confirm-deletion={name}")
    site.kubectl("delete", "-n", "shop", "pvc", name)


def demote_without_deleting_claims(site: Site, request_id: str) -> None:
    """Do what remains of `kubectl curve replication demote` if it is interrupted at once."""
    patch = [{"op": "add", "path": "/status/request", "value": {"id": request_id, "action": "Demote"}}]
    options = ("--subresource=status", "--type=json", f"--patch={json.dumps(patch)}")
    site.kubectl("patch", "curvereplication/shop", "-n", NAMESPACE, *options)
    site.until("the demotion is done", lambda: status(site)["request"].get("state") == "Done")


def test_claims_at_the_standby_wait_through_a_drill_and_get_the_replicated_data(sites: tuple[Site, Site]) -> None:
    a, b = sites
    plugin = Plugin(program("kubectl"), b.plane.kubeconfig, "replication")
    add(b, claim("log-db-0"))
    too_early = b.volume_of(LOG)
    b.kubectl("apply", "-f", str(b.directory / "standby.yaml"))
    deploy(b)
    for name in ("data-db-0", "uploads"):
        await_refusal(b, name, "waits for its replicated data")
    start_primary(a)
    follow("Set up", a, b)
    call_driver(a, "ControllerExpandVolume", capacity_range={"required_bytes": 2 * GiB})
    write(a, "second")
    await_point(b)

    assert f"PVC log-db-0: it is bound to {too_early}" in plugin.error("promote", "shop", "--force", status=5)
    assert (status(b)["role"], status(b)["conditions"][0]["status"]) == ("Standby", "False")
    assert phases(b) == {"data-db-0": "Pending", "log-db-0": "Bound", "uploads": "Pending"}
    b.kubectl("delete", "namespace", "shop")
    b.until("only the replicas remain", lambda: len(list_volumes(b)) == 2)
    replicas = list_volumes(b)

    follow("Run a drill", a, b)
    assert read(b, "shop-drill") == ["second", "second", "first"]
    write(b, "drill", "shop-drill")
    follow("End a drill", a, b)
    b.until("the drill leaves nothing", lambda: not b.get("pv")["items"] and list_volumes(b) == replicas)
    b.until("the drill is forgotten", lambda: not status(b)["drills"])

    deploy(b)
    add(b, claim("unknown"))
    await_refusal(b, "unknown", "waits for its replicated data")
    output = plugin.run("promote", "shop", "--force", status=5).stdout.decode()
    assert "PVC unknown: no data has arrived" in output and status(b)["claims"][-1]["backupTime"] in output
    assert read(b) == ["second", "second", "first"]
    assert b.get("pv", b.volume_of(DATA))["spec"]["capacity"] == {"storage": "2Gi"}
    assert list_volumes(b) == replicas
    attach_and_detach(b)
    b.kubectl("annotate", "--overwrite", "-n", "shop", "pvc/unknown", f"{AWAITS_DATA}=false")
    b.volume_of("shop/unknown")


def test_failback_after_a_disaster_returns_the_newest_blocks_and_files(sites: tuple[Site, Site]) -> None:
    a, b = sites
    start_primary(a)
    follow("Set up", a, b)
    follow("Fail over after a disaster", a, b)
    assert read(b) == ["first"] * 3
    deploy(b)
    write(a, "abandoned")
    volumes = list_volumes(a)

    output = follow("Bring the failed site back", a, b)
    assert output.count("Diverged snapshot") == 2 and "uploads" not in phases(a)
    with pytest.raises(grpc.RpcError, match="starts after `kubectl curve replication promote shop`"):
        attach_and_detach(a)
    with pytest.raises(grpc.RpcError, match="Expand the PVC at the primary"):
        call_driver(a, "ControllerExpandVolume", capacity_range={"required_bytes": 2 * GiB})
    replace_from_file(a, "primary.yaml")
    replace_from_file(b, "standby.yaml")
    a.kubectl("delete", "namespace", "shop")
    a.until("the PersistentVolumes are gone", lambda: not a.get("pv")["items"])
    deploy(a)
    await_refusal(a, "data-db-0", "waits for its replicated data")
    assert (status(a)["role"], status(b)["role"]) == ("Standby", "Primary")

    write(b, "newest")
    follow("Move without loss", b, a)
    assert read(a) == ["newest"] * 3 and list_volumes(a) == volumes
    attach_and_detach(a)

    follow("Stop replicating", a, b)

    def list_replications(site: Site) -> Any:
        return site.with_cluster(
            lambda c: BackupClient(c.mds, c.config.tls).replications.List(mds.Empty())
        ).replications

    a.until("the replications are gone", lambda: not list_replications(a) and not list_replications(b))
    assert read(a) == ["newest"] * 3


def test_spare_volumes_are_never_bound_instead_of_the_replicated_data(sites: tuple[Site, Site]) -> None:
    a, b = sites
    plugins = [Plugin(program("kubectl"), site.plane.kubeconfig, "replication") for site in sites]
    b.kubectl("apply", "-f", str(b.directory / "standby.yaml"))
    b.until("the site is a standby", lambda: status(b).get("role") == "Standby")
    b.plane.apply(
        spare("block"),
        spare("log", storage_class="retained"),
        spare("files", mode="ReadWriteMany", storage_class=FILES_CLASS),
    )
    deploy(b)
    start_primary(a)
    follow("Set up", a, b)
    assert set(phases(b).values()) == {"Pending"}
    follow("Run a drill", a, b)
    assert read(b, "shop-drill") == ["first"] * 3

    a.kubectl("scale", "-n", "shop", "statefulset/db", "--replicas=0")
    a.until("the pod is gone", lambda: not a.get("pods", "-n", "shop")["items"])
    # A shared PVC outlives an interrupted demotion, so a repeated one must save what was written since.
    write(a, "newest")
    a.file_in(UPLOADS).write_text("outdated")
    demote_without_deleting_claims(a, "1")
    a.file_in(UPLOADS).write_text("newest")
    demote_without_deleting_claims(a, "2")
    plugins[1].run("promote", "shop")
    assert read(b) == ["newest"] * 3
    assert {b.get("pv", name)["status"]["phase"] for name in ("block", "log", "files")} == {"Available"}

    # After the move, its files must no longer pass for the newest ones.
    await_point(a)
    plugins[0].run("demote", "shop")
    reference = backups_pb2.BackupRef(backup=status(a)["request"]["backups"]["uploads"])
    backup = a.with_cluster(lambda cluster: BackupClient(cluster.mds, cluster.config.tls).rpc.Get(reference))
    assert backup.name.startswith("diverged-") and not backup.labels


def test_planned_move_loses_nothing_if_the_application_is_deleted_first(sites: tuple[Site, Site]) -> None:
    a, b = sites
    add(a, claim("scratch", "100Mi", mode="ReadWriteMany", storage_class=FILES_CLASS))
    start_primary(a)
    follow("Set up", a, b)
    write(a, "newest")
    await_deletion_refusal(a, "scratch")
    confirm_deletion(a, "scratch")
    a.until("it has left", lambda: "scratch" not in {each["name"] for each in status(a)["claims"]})

    policy = {"spec": {"replicas": 0, "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}}
    a.kubectl("patch", "-n", "shop", "statefulset/db", f"--patch={json.dumps(policy)}")
    a.until("the pod is gone", lambda: not a.get("pods", "-n", "shop")["items"])
    assert "would lose it too" in a.plane.kubectl("delete", "-n", "shop", "pvc/uploads").stderr
    a.kubectl("delete", "namespace", "shop", "--wait=false")
    a.until("the namespace waits", lambda: "would lose it too" in str(a.get("namespace", "shop")["status"]))

    Plugin(program("kubectl"), a.plane.kubeconfig, "replication").run("demote", "shop")
    Plugin(program("kubectl"), b.plane.kubeconfig, "replication").run("promote", "shop")
    assert read(b) == ["newest"] * 3 and "scratch" not in phases(b)
    a.kubectl("delete", "pvc", "--all", "-n", "shop")
    await_point(a)
    assert len(list_volumes(a)) == 2
