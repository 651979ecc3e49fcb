"""A fake Kubernetes cluster for testing plans. Tests control the state of its pods and of the MDS."""

import base64
import copy
import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from curve_kube.objects.core import Secret
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.controllers.cluster.secrets import authority_data
from curve_operator.controllers.cluster.status import build_status
from curve_operator.kube.secrets import encode
from curve_operator.model.actions import (
    Apply,
    ConfirmDeletion,
    CreatePool,
    Delete,
    IssueCertificate,
    Plan,
    Scale,
    SetAdminState,
    SetFinalizers,
    SetVolumes,
    StoreAuthority,
    StoreKeyring,
    StoreTrustBundle,
)
from curve_operator.model.observed import (
    NO_MDS,
    ChunkserverView,
    FilesystemView,
    MdsView,
    ObservedCluster,
    PoolView,
    ready_since,
)
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.model.placement import Node
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls
from curve_operator.pki import keyring
from curve_operator.planning import manifests
from curve_storage.system.network import join_address

START = datetime(2026, 1, 1, tzinfo=UTC)
IMAGE = "curve:test"


SETTLED: dict[str, dict[str, Any]] = {}


class World:
    """A fake Kubernetes cluster with one CurveCluster, on which the operator's plans are computed and applied."""

    def __init__(self, spec: Mapping[str, Any], nodes: int = 3, zones: Callable[[int], str] | None = None) -> None:
        self.now = START
        self.resource: dict[str, Any] = {
            "metadata": {
                "name": "demo",
                "namespace": "curve",
                "uid": "uid-1",
                "generation": 1,
                "resourceVersion": "1",
                "creationTimestamp": "2026-01-01T00:00:00Z",
            },
            "spec": dict(spec),
        }
        self.nodes = [
            Node(f"n{index}", {"topology.kubernetes.io/zone": zones(index)} if zones else {}) for index in range(nodes)
        ]
        self.objects: dict[tuple[str, str], dict[str, Any]] = {}
        self.pods: list[dict[str, Any]] = []
        self.mds: MdsView = NO_MDS
        self.volumes: tuple[str, ...] = ()
        self.claims: tuple[str, ...] = ()
        self.filesystems: tuple[FilesystemView, ...] = ()
        self.answers: dict[str, str] = {}
        self.pools_made: list[CreatePool] = []
        self.ipv6 = False
        self._addresses = 0

    @property
    def settings(self) -> ClusterSettings:
        settings = parse_cluster(from_manifest(CurveCluster, self.resource), default_image=IMAGE)
        secrets = (from_manifest(Secret, item) for (kind, _), item in self.objects.items() if kind == "Secret")
        return settings.with_newest_suffix(secrets)

    def observed(self) -> ObservedCluster:
        return ObservedCluster(
            from_manifest(CurveCluster, self.resource),
            OwnedObjects(self.objects.values()),
            [from_manifest(Pod, pod) for pod in self.pods],
            self.nodes,
            self.mds,
            self.volumes,
            self.answers,
            claims=self.claims,
            filesystems=self.filesystems,
        )

    def plan(self) -> Plan:
        return make_plan(self.settings, self.observed(), self.now)[0]

    def step(self) -> Plan:
        """Run one reconcile: compute the plan and apply it."""
        settings = self.settings
        observed = self.observed()
        plan, where = make_plan(settings, observed, self.now)
        self.carry_out(plan)
        status = build_status(settings, observed, plan, where, self.now)
        self.resource["status"] = status.model_dump(mode="json", by_alias=True)
        return plan

    def carry_out(self, plan: Plan) -> None:
        for action in plan.actions:
            self._do(self.settings, action)

    def status(self) -> ClusterStatus:
        return ClusterStatus.model_validate(self.resource["status"])

    def _do(self, settings: ClusterSettings, action: Any) -> None:
        match action:
            case Delete(kind="Pod", name=name):
                self.pods = [pod for pod in self.pods if pod["metadata"]["name"] != name]
            case Delete(kind="PersistentVolumeClaim", name=name):
                self.claims = tuple(claim for claim in self.claims if claim != name)
            case Delete(kind=kind, name=name):
                del self.objects[kind, name]
                self.pods = [pod for pod in self.pods if pod["owner"] != name]
                if (kind, name) == ("StatefulSet", settings.mds_service):
                    self.mds = NO_MDS
            case ConfirmDeletion():
                self.resource["metadata"].setdefault("annotations", {})[names.ANNOTATION_CONFIRM] = settings.name
            case Apply(manifest=manifest):
                key = (manifest["kind"], manifest["metadata"]["name"])
                live = copy.deepcopy(dict(manifest))
                before = self.objects.get(key, {})
                live["status"] = before.get("status", {})
                live["metadata"]["generation"] = before.get("metadata", {}).get("generation", 0) + 1
                if drained := before.get("metadata", {}).get("annotations", {}).get(names.ANNOTATION_DRAINED):
                    # Another field manager owns this annotation, so a server-side apply keeps it.
                    live["metadata"]["annotations"][names.ANNOTATION_DRAINED] = drained
                self.objects[key] = live
            case Scale(name=name, replicas=replicas):
                self.objects["StatefulSet", name]["spec"]["replicas"] = replicas
            case SetVolumes(object_type=object_type, name=name, volumes=volumes):
                self.objects[object_type.resource.kind, name]["spec"]["template"]["spec"]["volumes"] = volumes
            case StoreAuthority(authority=authority):
                values = authority_data(authority or tls.new_authority(action.secret, self.now, action.retired))
                self._secret(settings, action.secret, values)
            case IssueCertificate():
                pair = tls.issue(action.authority, action.common_name, list(action.sans), self.now)
                values = {"ca.crt": action.authority.bundle(), "tls.crt": pair.cert, "tls.key": pair.key}
                self._secret(settings, action.secret, values)
            case StoreTrustBundle():
                stored = self.objects.get(("Secret", action.secret), {}).get("data", {})
                values = {key: base64.b64decode(value) for key, value in stored.items()}
                self._secret(settings, action.secret, values | {"ca.crt": action.authority.bundle()})
            case StoreKeyring(document=document, history=history):
                if document:
                    ring, _ = keyring.rotate(keyring.parse(document, history, self.now), self.now, random_bytes)
                else:
                    ring = keyring.generate(self.now, random_bytes)
                self._secret(settings, settings.keyring_secret, {"keyring.json": ring.document()}, ring.history())
            case CreatePool():
                self.pools_made.append(action)
            case SetAdminState(id=number, state=state, workload=workload, drained=drained):
                if drained is not None:
                    annotations = self.objects["StatefulSet", workload]["metadata"]["annotations"]
                    annotations[names.ANNOTATION_DRAINED] = ",".join(map(str, drained))
                if state == "retired":
                    self.retire(number)
                elif state:
                    self.change(number, draining=state == "draining")
            case SetFinalizers(finalizers=finalizers):
                self.resource["metadata"]["finalizers"] = list(finalizers)

    def _secret(self, settings: ClusterSettings, name: str, values: dict[str, bytes], history: str = "") -> None:
        manifest = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": name, "labels": names.labels(settings.name, "secret")},
            "data": encode(values),
        }
        if history:
            manifest["metadata"]["annotations"] = {names.ANNOTATION_KEYRING: history}  # type: ignore[index]
        self.objects["Secret", name] = manifests.complete(settings, manifest)

    def run(self, name: str, ready: bool = True) -> None:
        """Update the StatefulSet's pods to its template and set their readiness."""
        item = self.objects["StatefulSet", name]
        wanted = item["spec"]["replicas"]
        item["status"] = {
            "observedGeneration": item["metadata"]["generation"],
            "replicas": wanted,
            "updatedReplicas": wanted,
            "readyReplicas": wanted if ready else 0,
            "currentRevision": "r",
            "updateRevision": "r",
        }
        component = item["metadata"]["labels"][names.LABEL_COMPONENT]
        self.pods = [pod for pod in self.pods if pod["owner"] != name]
        for index in range(wanted):
            self.pods.append(
                {
                    "owner": name,
                    "metadata": {
                        "name": f"{name}-{index}",
                        "annotations": dict(item["spec"]["template"]["metadata"].get("annotations") or {}),
                        "labels": {
                            names.LABEL_COMPONENT: component,
                            names.LABEL_DAEMON: name,
                            "controller-revision-hash": "r",
                        },
                    },
                    "spec": {"nodeName": (item["metadata"].get("annotations") or {}).get(names.ANNOTATION_NODE, "n0")},
                    "status": {
                        "phase": "Running",
                        "podIP": self._address(),
                        "conditions": [
                            {
                                "type": "Ready",
                                "status": str(ready),
                                "lastTransitionTime": self.now.strftime("%Y-%m-%dT%H:%M:%SZ"),
                            }
                        ],
                    },
                }
            )

    def _address(self) -> str:
        self._addresses += 1
        if self.ipv6:
            return f"fd00::{self._addresses:x}"
        return f"10.0.{self._addresses >> 8}.{self._addresses & 255}"

    def run_all(self) -> None:
        for kind, name in list(self.objects):
            if kind == "StatefulSet":
                self.run(name)
        self.run_deployments()

    def run_deployments(self) -> None:
        for kind, name in self.objects:
            if kind == "Deployment":
                item = self.objects[kind, name]
                generation = item["metadata"].get("generation")
                item["status"] = {"observedGeneration": generation, "updatedReplicas": 1, "readyReplicas": 1}

    def metaservers(self) -> list[str]:
        return self.chunkservers("metaserver")

    def chunkservers(self, role: str = "chunkserver") -> list[str]:
        return sorted(
            name
            for (kind, name), item in self.objects.items()
            if kind == "StatefulSet" and item["metadata"]["labels"][names.LABEL_COMPONENT] == role
        )

    def register(self, *, only: int | None = None, pool: bool = False, **more: Any) -> None:
        """Make the MDS reachable and register the running chunkservers, or the first `only` of them."""
        found = []
        pools = {
            each.name: each.pool for role in ("chunkserver", "metaserver") for each in self.observed().existing(role)
        }
        for number, name in enumerate([*self.chunkservers()[:only], *self.metaservers()], 1):
            pod = next(pod for pod in self.pods if pod["owner"] == name)
            address = pod["status"]["podIP"]
            annotations = self.objects["StatefulSet", name]["metadata"]["annotations"]
            found.append(
                ChunkserverView(
                    id=number,
                    address=join_address(address, 8200),
                    server=annotations[names.ANNOTATION_NODE],
                    zone=annotations[names.ANNOTATION_ZONE],
                    pool=pools[name],
                    online=True,
                    state="normal",
                    format_percent=100,
                    missed_heartbeats=ready_since(from_manifest(Pod, pod)) is None,
                    copysets=9 * pool,
                )
            )
        view = MdsView(
            cluster_id="c-1", health="healthy", leader="demo-mds-0", chunkservers=tuple(found), versions=("1.2.3",)
        )
        if pool:
            one = PoolView("default", 3, 24, 24, 3 << 40, 1 << 40)
            view = replace(view, pools=(one,), copysets=24, copysets_healthy=24, copysets_available=24)
        self.mds = replace(view, **more)

    def change(self, number: int, **fields: Any) -> None:
        """Change the MDS's report of one chunkserver."""
        views = tuple(replace(item, **fields) if item.id == number else item for item in self.mds.chunkservers)
        self.mds = replace(self.mds, chunkservers=views)

    def retire(self, number: int) -> None:
        views = tuple(item for item in self.mds.chunkservers if item.id != number)
        self.mds = replace(self.mds, chunkservers=views, retired=self.mds.retired | {number})

    def settle(self) -> None:
        """Bring up a working cluster. The result is cached per spec."""
        key = json.dumps([self.resource["spec"], len(self.nodes), self.ipv6])
        if key not in SETTLED:
            for _ in range(4):
                self.step()
                self.run_all()
            self.register(pool=True)
            self.later(minutes=1)
            self.step()
            # The second reconcile follows the one that passed the cluster ID to the chunkservers.
            self.step()
            SETTLED[key] = copy.deepcopy(self.__dict__)
        self.__dict__.update(copy.deepcopy(SETTLED[key]))

    def later(self, **delta: float) -> None:
        self.now += timedelta(**delta)


def random_bytes(size: int) -> bytes:
    return bytes(range(size))


DIRECTORIES = {"storage": {"nodeSelector": {}, "directories": [{"path": "/d0", "size": "4Gi"}]}}


@pytest.fixture
def make_world() -> type[World]:
    return World


@pytest.fixture
def world() -> World:
    return World(DIRECTORIES)
