"""Test that the dashboard and `doctor` speak of pools, PVCs and devices, and do not show the unknown as zero."""

import re
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from curve_operator import inventory
from curve_storage.dashboard.activity import concerns_storage
from curve_storage.dashboard.monitor import find_total_load
from curve_storage.diagnosis import kube, model
from curve_storage.diagnosis.assemble import assemble
from curve_storage.diagnosis.findings import examine
from curve_storage.diagnosis.impact import assess_impact
from curve_storage.diagnosis.report import Rates
from curve_storage.units import GiB, MiB
from tests.support.kube_objects import decoded
from tests.unit.dashboard.test_server import Dashboard


def cluster_with_dead_node() -> model.ClusterState:
    """Return a cluster with two PVCs and a local pool, whose node n3 has failed before the MDS became the leader."""
    disks = [
        model.Disk(id=n, node=f"n{n}", zone=f"n{n}", pool="default", path="/data/store", capacity=4 * GiB, copysets=1)
        for n in (1, 2, 3)
    ]
    disks = [*(replace(each, used=3 * GiB) for each in disks[:2]), replace(disks[2], used=None, state="offline")]
    paths = ("/csi/a", "/csi/b", "/csi/released", "/object-stores/shared")
    state = model.ClusterState(
        time=1000,
        status=model.Status(health="degraded", reasons=[model.Reason(code="chunkserver_offline", message="", disk=3)]),
        pools=[
            model.Pool(id=2, name="local@n1", replicas=1, capacity=2 * GiB, used=100 * MiB),
            model.Pool(id=3, name="local@n2", replicas=1, capacity=2 * GiB, used=GiB),
            model.Pool(id=4, name="local@n3", replicas=1, offline=2 * GiB, used=None),
            model.Pool(id=1, name="default", capacity=4 * GiB, used=3 * GiB),
            model.Pool(id=5, name="fs_meta", kind="meta"),
        ],
        disks=disks,
        replica_sets=[model.ReplicaSet(pool=1, disks=(1, 2, 3), healthy=(1, 2))],
        volumes=[model.Volume(path=path, id=n, size=GiB, placement=b"\1") for n, path in enumerate(paths, 1)],
    )
    status = {"disks": [{"id": n, "path": "/dev/sdb"} for n in (1, 2, 3)]}
    resource = {"kind": "CurveCluster", "metadata": {"namespace": "curve", "name": "curve"}, "status": status}
    objects = inventory.convert(decoded([resource]), "curve")
    objects.nodes = [kube.Node(name=f"n{n}", ready=n != 3) for n in (1, 2, 3)]
    objects.pods = [kube.Pod(namespace="curve", name="chunkserver", node="n3", component="chunkserver")]
    objects.claims = [kube.Claim(namespace="shop", name=name, phase="Bound", path=f"/csi/{name}") for name in "ab"]
    events = [
        *[("Pod", "Started", False), ("Pod", "Unhealthy", True), ("PersistentVolumeClaim", "Provisioning", False)] * 60,
        ("Pod", "FailedMount", True),
        ("PersistentVolumeClaim", "ProvisioningSucceeded", False),
    ]
    objects.events = [
        kube.Event(kind=kind, namespace="shop", name="a", reason=reason, message="text", warning=warning, time=900)
        for kind, reason, warning in events
    ]
    return assemble(state, [], objects)


@pytest.fixture
async def dashboard(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Dashboard]:
    monkeypatch.setattr("curve_storage.dashboard.monitor.INTERVAL_SECONDS", 3600)
    made = Dashboard()
    made.state = cluster_with_dead_node()
    async with made.serve():
        await made.refresh()
        yield made


async def read(dashboard: Dashboard, path: str, **query: str) -> str:
    """Return the text of a page."""
    status, html = await dashboard.get("admin", path, **query)
    assert status == 200
    return " ".join(re.sub(r"<[^>]*>", " ", html.encode("latin-1").decode()).split())


async def test_overview_shows_each_pool_and_no_sum(dashboard: Dashboard) -> None:
    text = await read(dashboard, "/")
    assert re.findall(r"Pool (\w+) (\S+ \w+ of \S+ \w+)", text) == [
        ("default", "3 GiB of 4 GiB"),
        ("local", "1 GiB of 2 GiB"),
    ]
    assert "On node n2, the fullest of 2; unknown on 1 more" in text


async def test_nodes_page_includes_the_capacity_that_is_offline(dashboard: Dashboard) -> None:
    dashboard.state.pools[3].offline = 2 * GiB
    await dashboard.refresh()
    text = await read(dashboard, "/nodes")
    assert "default Volume data 3 GiB of 6 GiB, 2 GiB is offline" in text
    assert "local@n3 Volume data Unknown of 2 GiB, 2 GiB is offline" in text


async def test_each_pool_has_its_own_forecast(dashboard: Dashboard) -> None:
    for _ in range(12):
        dashboard.state.pools[3].used += 10 * MiB
        await dashboard.refresh(300)
    default, local = (row["forecast"] for row in (await dashboard.json("admin", "overview"))["pools"])
    assert default["full_in_seconds"] == pytest.approx((1024 - 120) / 10 * 300, rel=0.2)
    assert local["full_in_seconds"] is None


async def test_only_pvcs_count_as_pvcs(dashboard: Dashboard) -> None:
    overview = await dashboard.json("admin", "overview")
    assert (overview["claims"], overview["provisioned"]) == (2, 2 * GiB)
    assert overview["lead"]["claims"] == examine([dashboard.state])[0].claims == ["shop/a", "shop/b"]
    listed = await dashboard.json("admin", "claims")
    assert (listed["claims"]["total"], listed["others"]["total"]) == (2, 2)
    impact = assess_impact(dashboard.state, "node/n1")
    assert (impact.stopped, impact.other_stopped) == (["shop/a", "shop/b"], ["/csi/released", "/object-stores/shared"])


async def test_loss_of_a_volume_without_pvc_is_not_called_harmless(dashboard: Dashboard) -> None:
    dashboard.state.volumes = [each for each in dashboard.state.volumes if not each.claim]
    dashboard.state.kubernetes.claims = []
    await dashboard.refresh()
    assert "A failure would stop 2 volumes without a PVC" in await read(dashboard, "/impact", target="node/n1")


async def test_dead_disk_has_its_device_name_and_an_unknown_use(dashboard: Dashboard) -> None:
    text = await read(dashboard, "/nodes")
    assert "/dev/sdb Down Disk 3 · pool default Unknown of 4 GiB" in text and "/data/store" not in text
    assert str(dashboard.state.disks[2]) == "disk 3 on node n3 (/dev/sdb)"
    assert assess_impact(dashboard.state, "disk/3").bytes_to_copy == 3 * GiB
    for disk in dashboard.state.disks:
        disk.used = None
    impact = assess_impact(dashboard.state, "disk/3")
    assert (impact.bytes_to_copy, impact.fits) == (None, False)


async def test_activity_begins_with_the_failed_node_and_omits_routine_events(dashboard: Dashboard) -> None:
    activity = await dashboard.json("admin", "activity")
    assert activity["ongoing"]["rows"][0]["summary"] == "Node n3 is down."
    events = [each["title"].partition(":")[0] for each in activity["entries"]["rows"] if each["detail"] == "text"]
    assert events == ["FailedMount", "ProvisioningSucceeded"]


@pytest.mark.parametrize(
    ("cause", "is_shown"),
    [
        ('secret "curve-etcd-tls" not found', False),
        ("failed to sync configmap cache: timed out waiting for the condition", False),
        ('object "curve-system"/"curve-client" not registered', False),
        ('failed to find the secret keys in the namespace shop with error: secrets "keys" not found', True),
        ("rpc error: code = Unavailable desc = no MDS answered", True),
    ],
)
def test_activity_omits_failed_mounts_of_secrets_and_config_maps(cause: str, is_shown: bool) -> None:
    message = f'MountVolume.SetUp failed for volume "v" : {cause}'
    event = kube.Event(kind="Pod", namespace="shop", name="a", reason="FailedMount", message=message, warning=True)
    assert concerns_storage(event) == is_shown


def test_total_load_is_unknown_if_no_volume_in_use_was_measured() -> None:
    state = cluster_with_dead_node()
    rates = Rates(seconds=3)
    assert find_total_load(state, rates) is rates.total
    state.volumes[0].nodes = ["n3"]
    assert find_total_load(state, rates) is None


@pytest.mark.parametrize(("name", "is_shown"), [("data", True), ("migrate-7703a0d29b4f-source", False)])
def test_activity_omits_the_warning_that_every_migration_causes(name: str, is_shown: bool) -> None:
    event = kube.Event(
        kind="PersistentVolumeClaim", namespace="a", name=name, reason="ClaimMisbound", message="", warning=True, time=0
    )
    assert concerns_storage(event) == is_shown
