"""Test the dashboard with a real API server, the chart's RBAC and the volumes of a playground.

Every name that belongs to the tenant "rival" contains that word, so one search finds any leak.
"""

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import yaml
from aiohttp.test_utils import TestClient, TestServer

from curve_kubectl.dashboard import create_token, read_own_token
from curve_operator.api import crd, kinds
from curve_operator.dashboard.access import ClusterReference
from curve_operator.dashboard.main import build_app
from curve_operator.kube.drift import first_difference
from curve_storage.dashboard import sessions
from curve_storage.dashboard.backend import ActionKind
from curve_storage.dashboard.server import MONITOR
from curve_storage.diagnosis import collect
from curve_storage.errors import FailedPrecondition, PermissionDenied
from tests.integration.observability.site import Site
from tests.support.chart_objects import only, rendered
from tests.support.control_plane import ControlPlane, program
from tests.support.json_kubectl import JsonKubectl
from tests.support.operator_pods import cluster_objects, pod_of

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]
HOME = "storage"
TENANTS = ("shop", "rival")
OWN = "shop/shop-data"
FOREIGN = "rival/rival-data"
TENANT = """
{apiVersion: v1, kind: ServiceAccount, metadata: {namespace: NS, name: owner}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {namespace: NS, name: reader}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {namespace: NS, name: NS-data}
spec:
  storageClassName: curve-block
  volumeName: NS-pv
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {namespace: NS, name: NS-pending}
spec: {storageClassName: NS-class, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: NS-pv}
spec:
  storageClassName: curve-block
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  csi: {driver: block.csi.curve.io, volumeHandle: NS, volumeAttributes: {path: /NS-volume}}
---
apiVersion: v1
kind: Pod
metadata:
  namespace: NS
  name: NS-pod
  labels: {app.kubernetes.io/name: curve-postgres, app.kubernetes.io/instance: NS-database}
spec:
  serviceAccountName: owner
  containers: [{name: postgres, image: postgres, ports: [{name: patroni, containerPort: 8008}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: NS-data}}]
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {namespace: NS, name: NS-snapshot}
spec: {source: {persistentVolumeClaimName: NS-data}}
---
apiVersion: operator.curve.io/v1
kind: CurveSnapshotSchedule
metadata: {namespace: NS, name: NS-schedule}
spec: {schedule: "@daily", volumeSnapshotClassName: curve-backup}
---
apiVersion: v1
kind: Event
metadata: {namespace: NS, name: event}
involvedObject: {kind: PersistentVolumeClaim, namespace: NS, name: NS-data}
type: Warning
message: NS-event
"""
SHOWN = ("data", "pending", "pod", "database", "snapshot", "schedule", "event")


def chart(actions: bool) -> list[dict[str, Any]]:
    spec = {"dashboard": {"enabled": True, "actions": {"enabled": actions}}}
    return rendered("curve", HOME, {"cluster": {"spec": spec}}, only("cluster"))


@dataclass
class Kubernetes:
    """A control plane, and kubectl with an administrator's certificate."""

    plane: ControlPlane
    kubectl: JsonKubectl

    def write_kubeconfig(self, token: str) -> Path:
        config = yaml.safe_load(self.plane.kubeconfig.read_text())
        path = self.plane.kubeconfig.with_name("by-token")
        config["users"][0]["user"] = {"token": token}
        path.write_text(json.dumps(config))
        return path

    def headers(self, account: str) -> dict[str, str]:
        return {"Authorization": f"Bearer {create_token(self.kubectl, account)}"}

    def bind(self, namespace: str, role: str, account: str) -> None:
        options = (f"--clusterrole={role}", f"--serviceaccount={account.replace('/', ':')}")
        self.kubectl.run("create", "rolebinding", role, "-n", namespace, *options)

    def mark_ready(self, namespace: str, snapshot: str, taken: datetime) -> None:
        """Write the status of a VolumeSnapshot, as the snapshot controller would."""
        status = {"readyToUse": True, "creationTime": f"{taken:%FT%TZ}", "restoreSize": "3Gi"}
        patch = ("--subresource=status", "--type=merge", f"--patch={json.dumps({'status': status})}")
        self.kubectl.run("patch", "volumesnapshot", snapshot, "-n", namespace, *patch)

    @asynccontextmanager
    async def dashboard(self, actions: bool) -> AsyncIterator[TestClient[Any, Any]]:
        """Run the dashboard as the ServiceAccount of the chart."""
        self.plane.apply(*chart(actions))
        token = self.kubectl.run("create", "token", "curve-dashboard").strip()
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KUBECONFIG", str(self.write_kubeconfig(token)))
            app = await build_app(ClusterReference(HOME, "curve"), actions=actions)
        async with TestClient(TestServer(app)) as client:
            yield client


@pytest.fixture(scope="module")
def kubernetes(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    plane = ControlPlane(tmp_path_factory.mktemp("plane"), controllers=["persistentvolume-binder-controller"])
    with plane, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(program("kubectl").parent), prepend=":")
        patch.setenv("CURVE_CLIENT_CONFIG", str(site.playground.directory / "client.yaml"))
        patch.setattr(collect, "TIMEOUT_SECONDS", 60)
        made = Kubernetes(plane, JsonKubectl([f"--kubeconfig={plane.kubeconfig}"], HOME))
        plane.apply(
            *({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}} for name in (HOME, *TENANTS)),
            *map(crd.render, kinds.ALL),
            *rendered("curve", HOME, None, "--show-only=templates/csi/snapshot-api.yaml"),
        )
        made.kubectl.run("wait", "--for=condition=Established", "crd", "--all", "--timeout=50s")
        plane.apply(*rendered("curve", HOME, None, "--show-only=templates/csi/snapshot-classes.yaml"))
        plane.apply(*(TENANT.replace("NS", name) for name in TENANTS))
        made.bind("shop", "edit", "shop/owner")
        made.bind("shop", "view", "shop/reader")
        for name in TENANTS:
            site.curve("volume", "create", f"/{name}-volume", "--size", "1Gi")
            made.mark_ready(name, f"{name}-snapshot", datetime.now(UTC))
            made.kubectl.run(
                "wait", "-n", name, f"pvc/{name}-data", "--for=jsonpath={.status.phase}=Bound", "--timeout=50s"
            )
        site.curve("backup", "create", "/rival-volume", "--name", "rival-backup")
        yield made
        site.curve("backup", "delete", "/rival-volume@rival-backup")
        for name in TENANTS:
            site.delete_volume(f"/{name}-volume")


async def crawl(client: TestClient[Any, Any], headers: dict[str, str], **query: str) -> dict[str, tuple[int, str]]:
    """Request every route of the router, and return the status and the text or first event by method and path."""
    session = await (await client.get("/api/v1/session", headers=headers)).json()
    form = {**query, "csrf": session.get("csrf", ""), "size": "9Gi", "iops": "1", "bandwidth": "1Mi"}
    form["source"] = "shop-snapshot"
    routes = {
        (route.method, route.resource.canonical.format(kind=kind, page="absent.md"))
        for route in client.app.router.routes()
        for kind in ActionKind
        if route.method != "HEAD"
    }
    found = {}
    for method, path in sorted(routes):
        data = form if method == "POST" else None
        async with client.request(
            method, path, params=query, data=data, headers=headers, allow_redirects=False
        ) as reply:
            body = await (reply.content.readline() if reply.content_type == "text/event-stream" else reply.read())
            assert reply.status != 500, path
            found[f"{method} {path}"] = (reply.status, body.decode(errors="replace"))
    return found


async def submit(client: TestClient[Any, Any], headers: dict[str, str], kind: str, target: str, **fields: str) -> int:
    """Confirm an action, and return the status of the reply."""
    csrf = (await (await client.get("/api/v1/session", headers=headers)).json())["csrf"]
    form = {"target": target, "csrf": csrf, "confirmed": "1", **fields}
    return (await client.post(f"/actions/{kind}", data=form, headers=headers, allow_redirects=False)).status


def served(replies: dict[str, tuple[int, str]]) -> set[str]:
    return {route for route, (status, _) in replies.items() if status == 200}


async def test_tenant_reaches_no_other_namespace_by_any_route(kubernetes: Kubernetes, site: Site) -> None:
    disk = str(await asyncio.to_thread(site.disk_id, "chunkserver1"))
    async with kubernetes.dashboard(actions=True) as client:
        # Being able to read the CurveCluster must not reveal the claims of others either.
        kubernetes.bind(HOME, f"{HOME}.curve-dashboard-viewer", "shop/owner")
        viewer = kubernetes.headers("curve-dashboard-viewer")
        tenant = kubernetes.headers("shop/owner")
        everything = await crawl(client, viewer, name=FOREIGN, target=f"disk/{disk}")
        assert [each for each in SHOWN if f"rival-{each}" not in str(everything)] == []
        assert "forbidden" not in str(everything), "the chart does not grant all that the dashboard reads"

        own = await crawl(client, tenant, name=OWN, target=OWN)
        assert [each for each in SHOWN if f"shop-{each}" not in str(own)] == []
        assert {"GET /support-bundle", "GET /nodes", "GET /api/v1/impact"} <= served(everything) - served(own)
        for name in (OWN, FOREIGN, "rival/rival-pending", "/rival-volume", f"shop/../{FOREIGN}", f"disk/{disk}", disk):
            replies = await crawl(client, tenant, name=name, target=name, q=name)
            # A page may repeat the request, so it is compared with the page for a name that does not exist.
            ghost = name.replace("rival", "ghost")
            for route, (status, text) in (await crawl(client, tenant, name=ghost, target=ghost, q=ghost)).items():
                actual_status, actual = replies[route]
                assert "rival" not in text, route
                assert (actual_status, actual.count("rival")) == (status, text.count("ghost")), (route, name)


async def test_access_needs_a_valid_token_and_ends_with_the_permission(
    kubernetes: Kubernetes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "RECHECK_SECONDS", 0)
    kubectl = kubernetes.kubectl
    async with kubernetes.dashboard(actions=False) as client:
        for_others = kubectl.run("create", "token", "curve-dashboard-viewer", "--audience=vault").strip()
        for headers in ({}, *({"Authorization": f"Bearer {token}"} for token in ("", "invented", for_others))):
            assert served(await crawl(client, headers, name=OWN)) == {"GET /healthz", "GET /login"}

        with pytest.raises(FailedPrecondition, match="--service-account"):
            read_own_token(kubectl)
        kubeconfig = kubernetes.write_kubeconfig(kubectl.run("create", "token", "reader", "-n", "rival").strip())
        user = JsonKubectl([f"--kubeconfig={kubeconfig}"], HOME)
        headers = {"Authorization": f"Bearer {read_own_token(user)}"}

        async def wait_for_status(status: int) -> None:
            async with asyncio.timeout(60):
                while (await client.get("/api/v1/claim", params={"name": FOREIGN}, headers=headers)).status != status:
                    await asyncio.sleep(0.1)

        kubernetes.bind("rival", "view", "rival/reader")
        await wait_for_status(200)
        kubectl.run("delete", "rolebinding", "view", "-n", "rival")
        await wait_for_status(404)

    kubernetes.write_kubeconfig(create_token(kubectl, "curve-dashboard-viewer"))
    with pytest.raises(PermissionDenied, match="must be logged in"):
        user.run("get", "--raw=/api")


def test_read_only_pod_is_restricted_and_can_neither_write_nor_read_secrets(kubernetes: Kubernetes) -> None:
    kubectl = kubernetes.kubectl
    kubernetes.plane.apply(*chart(actions=False))
    kubectl.run("label", "namespace", HOME, "pod-security.kubernetes.io/enforce=restricted")
    objects = cluster_objects(kubectl.objects("curvecluster")[0]["spec"], HOME, rounds=1)
    service, workload = ({**each, "status": {}} for each in objects if each["metadata"]["name"] == "curve-dashboard")
    for each in (service, workload, pod_of(workload)):
        stored = json.loads(kubectl.run("create", "--dry-run=server", "-f", "-", "-o", "json", stdin=json.dumps(each)))
        # A difference would make the operator apply the object in every reconcile.
        assert each["kind"] == "Pod" or not first_difference(each, stored)

    review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview", "spec": {"namespace": HOME}}
    ask = ("create", "--validate=false", "-f", "-", "-o", "json", f"--as=system:serviceaccount:{HOME}:curve-dashboard")
    for rule in json.loads(kubectl.run(*ask, stdin=json.dumps(review)))["status"]["resourceRules"]:
        assert not {"*", "secrets", "configmaps", "pods/log"} & set(rule["resources"])
        assert set(rule["verbs"]) <= {"get", "list"} or all(each.endswith("reviews") for each in rule["resources"])


async def test_actions_need_the_users_permission_and_are_recorded(kubernetes: Kubernetes, site: Site) -> None:
    kubectl = kubernetes.kubectl
    kubectl.run("create", "serviceaccount", "root")
    kubectl.run("create", "clusterrolebinding", "root", "--clusterrole=cluster-admin", f"--serviceaccount={HOME}:root")
    accounts = {name: kubernetes.headers(name) for name in ("root", "shop/owner", "shop/reader")}
    await asyncio.to_thread(site.curve, "metadata", "backup")
    earlier = set((manifests := site.folder / "backups/metadata-backups").iterdir())
    async with kubernetes.dashboard(actions=True) as client:
        accounts["viewer"] = kubernetes.headers("curve-dashboard-viewer")

        async def act(account: str, kind: str, target: str = OWN, **fields: str) -> int:
            return await submit(client, accounts[account], kind, target, **fields)

        assert await act("shop/owner", "expand", FOREIGN, size="2Gi") == 404
        for refused, allowed, kind, target, fields in (
            ("shop/reader", "shop/owner", "expand", OWN, {"size": "2Gi"}),
            ("shop/reader", "root", "snapshot", OWN, {"name": "by-hand"}),
            ("shop/owner", "root", "limit", OWN, {"iops": "7654", "bandwidth": "0"}),
            ("viewer", "root", "back-up-metadata", "", {}),
        ):
            assert [await act(account, kind, target, **fields) for account in (refused, allowed)] == [403, 303], kind

    claim, snapshot = kubectl.objects("pvc/shop-data", "volumesnapshot/by-hand", "-n", "shop")
    assert claim["spec"]["resources"]["requests"] == {"storage": "2Gi"}
    assert snapshot["spec"]["source"] == {"persistentVolumeClaimName": "shop-data"}
    assert "7654" in str(await asyncio.to_thread(site.data, "volume", "show", "/shop-volume"))
    assert len(set(manifests.iterdir()) - earlier) == 2, "the backup has one part and its manifest"
    events = kubectl.objects("events", "--all-namespaces", "--field-selector=reason=DashboardAction")
    recorded = [(each["involvedObject"]["name"], each["message"].split()[0].rpartition(":")[2]) for each in events]
    assert sorted(recorded) == [("curve", "root"), ("shop-data", "owner"), *[("shop-data", "root")] * 2]


async def test_tenant_backs_up_and_restores_only_within_their_rights(kubernetes: Kubernetes) -> None:
    kubectl = kubernetes.kubectl
    for account, rule in (("restorer", ("get,create", "volumesnapshots")), ("maker", ("list,create", "pvc"))):
        kubectl.run("create", "serviceaccount", account, "-n", "shop")
        kubectl.run("create", "clusterrole", account, f"--verb={rule[0]}", f"--resource={rule[1]}")
        kubernetes.bind("shop", account, f"shop/{account}")
    kubectl.run("create", "rolebinding", "both", "-n", "shop", "--clusterrole=maker", "--serviceaccount=shop:restorer")
    # This account may list and create claims in both namespaces, but may read no VolumeSnapshot.
    kubernetes.bind("rival", "maker", "shop/maker")
    restorer, maker, reader = (kubernetes.headers(f"shop/{name}") for name in ("restorer", "maker", "reader"))
    async with kubernetes.dashboard(actions=True) as client:
        for headers, target, source, status in (
            (reader, OWN, "shop-snapshot", 403),
            (maker, OWN, "shop-snapshot", 403),
            (maker, FOREIGN, "rival-snapshot", 403),
            (restorer, FOREIGN, "rival-snapshot", 404),
            (restorer, "/rival-volume", "/rival-volume@rival-backup", 404),
            (restorer, OWN, "rival-snapshot", 404),
            (restorer, OWN, "../../rival/volumesnapshots/rival-snapshot", 404),
            (restorer, OWN, "shop-snapshot", 303),
            (restorer, OWN, "shop-snapshot", 409),
        ):
            assert await submit(client, headers, "restore", target, source=source, name="copy") == status, source
        assert await submit(client, restorer, "restore", OWN, source="shop-snapshot", name="shop-data") == 409
        assert await submit(client, restorer, "restore", OWN, source="shop-snapshot", name="forged", csrf="") == 403
        for headers, target, status in ((reader, OWN, 403), (restorer, FOREIGN, 404), (restorer, OWN, 303)):
            assert await submit(client, headers, "back-up", target, name="manual") == status, target

    (copy,) = kubectl.objects("pvc", "--all-namespaces", "--field-selector=metadata.name=copy")
    assert copy["metadata"]["namespace"] == "shop" and copy["spec"]["dataSource"]["name"] == "shop-snapshot"
    assert (copy["spec"]["storageClassName"], copy["spec"]["resources"]) == (
        "curve-block",
        {"requests": {"storage": "3Gi"}},
    )
    (backup,) = kubectl.objects("volumesnapshots", "--all-namespaces", "--field-selector=metadata.name=manual")
    source = {"persistentVolumeClaimName": "shop-data"}
    assert backup["spec"] == {"volumeSnapshotClassName": "curve-backup", "source": source}
    kubectl.run("delete", "volumesnapshot/manual", "pvc/copy", "-n", "shop", "--wait=false")
    kubectl.run("delete", "events", "-n", "shop", "--field-selector=reason=DashboardAction")


async def test_protection_cannot_be_forged_and_is_unknown_without_its_facts(kubernetes: Kubernetes) -> None:
    kubectl = kubernetes.kubectl
    # A tenant names the rival's volume in a claim, and takes a "backup" that the bucket does not have.
    claim = {"volumeName": "rival-pv", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    backup = {"volumeSnapshotClassName": "curve-backup", "source": {"persistentVolumeClaimName": "shop-data"}}
    metadata = {"namespace": "shop", "name": "forged"}
    kubernetes.plane.apply(
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": claim},
        {"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": metadata, "spec": backup},
    )
    kubernetes.mark_ready("shop", "forged", datetime.now(UTC))
    async with kubernetes.dashboard(actions=False) as client:

        async def list_rows(headers: dict[str, str]) -> dict[str, Any]:
            page = await (await client.get("/api/v1/protection", headers=headers)).json()
            return {row["name"]: row for row in page["claims"]["rows"]}

        viewer = kubernetes.headers("curve-dashboard-viewer")
        rows = await list_rows(viewer)
        assert [(name, row["verdict"]) for name, row in rows.items()] == [(OWN, "unprotected"), (FOREIGN, "protected")]
        assert rows[OWN]["snapshot"]["state"] == "ok"
        assert [(each["name"], each["kind"]) for each in rows[OWN]["schedules"]] == [("shop-schedule", "backup")]
        assert await list_rows(kubernetes.headers("shop/reader")) == {OWN: rows[OWN]}

        role = f"clusterrole/{HOME}.curve-dashboard"
        rules = [
            each for each in kubectl.objects(role)[0]["rules"] if "curvesnapshotschedules" not in each["resources"]
        ]
        kubectl.run("patch", role, "--field-manager=kubectl", f"--patch={json.dumps({'rules': rules})}")
        async with asyncio.timeout(120):
            while {row["verdict"] for row in (await list_rows(viewer)).values()} != {"unknown"}:
                await client.app[MONITOR].wait_for_update()
        kubectl.run("delete", role)
    kubectl.run("delete", "volumesnapshot/forged", "pvc/forged", "-n", "shop", "--wait=false")


def test_plugin_gives_no_verdict_while_it_cannot_ask_the_cluster(kubernetes: Kubernetes) -> None:
    command = [sys.executable, "-m", "curve_kubectl.main", "protection", *kubernetes.kubectl.options]
    for options, expected in ((["-A"], [FOREIGN, OWN]), (["-n", "shop"], [OWN]), (["pvc/shop-data", "-nshop"], [OWN])):
        done = subprocess.run([*command, *options], capture_output=True, text=True, timeout=200, check=False)
        assert [line.split()[:2] for line in done.stdout.splitlines()[1:]] == [[name, "unknown"] for name in expected]
        assert done.returncode == 4, done.stderr
